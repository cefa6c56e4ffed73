"""``seamark doctor``: which findings are warnings, which are problems, and that each says what to do."""

from __future__ import annotations

import errno
import resource
import socket
from pathlib import Path

import pytest

from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus
from seamark._protocol.releases import mismatch
from seamarkd.agent.health import Finding
from seamarkd.cli.checks import host
from seamarkd.cli.checks.check import Check
from seamarkd.cli.checks.host import (
    access_check,
    directories,
    directory_check,
    file_system,
    files_limit,
    gpus_and_slots,
    health_check,
    kernel,
    keys,
    numbers,
    package_check,
    processes_limit,
)
from seamarkd.cli.checks.network import (
    UNKNOWN_HOST,
    address_check,
    agent_host_check,
    bind_error,
    clock_check,
    events_check,
    hostfile,
)
from seamarkd.cli.checks.suite_access import suite_access
from seamarkd.config.loading import load
from seamarkd.config.slots import Gpus
from support.keyring import keyring

INFINITY = resource.RLIM_INFINITY
COORDINATOR = CoordinatorStatus(1, 1, "s", 42, 60.0, "", [], [], {})
LIGHTHOUSE = LighthouseStatus(1, 1, "s", 42, 60.0, "", [], {}, [], {}, 0.1, 0.0, 1e9)
HERE = "tcp://127.0.0.1:29712"


@pytest.mark.parametrize(
    ("check", "level", "said"),
    [
        (files_limit(1_024, 524_288), "warning", "ulimit -n 4096"),
        (files_limit(1_024, 1_024), "problem", "limits.conf"),
        (files_limit(1_024, INFINITY), "warning", "ulimit"),
        (files_limit(4_096, 4_096), "ok", "4096"),
        (files_limit(INFINITY, INFINITY), "ok", "unlimited"),
        (processes_limit(INFINITY), "ok", "unlimited"),
        (processes_limit(100), "warning", "ulimit -u"),
        (kernel("5.15.0-91-generic"), "warning", "6.1"),
        (kernel("6.1.0"), "ok", "6.15"),
        (kernel("6.15.3-arch1"), "ok", "kernel 6.15.3-arch1"),
        (package_check("torch", None, (2, 6)), "problem", "torch>=2.6"),
        (package_check("torch", "2.5.1+cu124", (2, 6)), "problem", "too old"),
        (package_check("torch", "2.10.0+cu128", (2, 6)), "ok", "torch 2.10.0"),
        (address_check("coordinator", HERE, COORDINATOR, errno.EADDRINUSE), "ok", "pid 42"),
        (address_check("coordinator", HERE, "no answer", 0), "ok", "free"),
        (address_check("coordinator", HERE, "no answer", errno.EADDRINUSE), "problem", "ss -ltnp 'sport = :29712'"),
        (address_check("coordinator", HERE, "no answer", errno.EADDRNOTAVAIL), "problem", "address of this host"),
        (address_check("coordinator", "tcp://head:29712", "no answer", None), "problem", "another host: no answer"),
        (address_check("coordinator", "tcp://a:1,tcp://b:1", "no answer", None), "problem", "and their database"),
        (address_check("coordinator", "ipc:///run/c", "no answer", None), "ok", "does not run"),
        (address_check("coordinator", "tcp://head:29712", "no answer", UNKNOWN_HOST), "problem", "/etc/hosts"),
        (address_check("coordinator", "ipc:///run/c", mismatch("1.0", "2.0"), None), "problem", "runs Seamark 1.0"),
        (events_check(HERE, LIGHTHOUSE, errno.EADDRINUSE), "ok", "the lighthouse's"),
        (events_check(HERE, LIGHTHOUSE, 0), "problem", "lighthouse.events"),
        (
            address_check("coordinator", HERE, "no answer", errno.EADDRINUSE, "it has keys: name them"),
            "problem",
            "name them",
        ),
        (events_check(HERE, "no answer", 0), "ok", "free"),
        (events_check(HERE, "no answer", errno.EADDRINUSE), "problem", "ss -ltnp"),
        (agent_host_check("127.0.0.1", 0, single_host=True), "ok", "an address of this host"),
        (
            agent_host_check("127.0.0.1", 0, single_host=False),
            "warning",
            "other hosts can't reach an agent of this host",
        ),
        (agent_host_check("0.0.0.0", 0, single_host=True), "warning", "set agent.host to the name or address"),
        (agent_host_check("gpu-01", 0, single_host=False), "ok", "agent.host gpu-01"),
        (agent_host_check("gpu-02", None, single_host=False), "problem", "is not an address of this host"),
        (agent_host_check("gpu-03", UNKNOWN_HOST, single_host=False), "problem", "can't resolve the name"),
        (agent_host_check("::1", errno.EAFNOSUPPORT, single_host=True), "problem", "not supported"),
        (clock_check(1e9, 1e9 - 0.1, 1e9 + 0.1), "ok", "0.100 s"),
        (clock_check(1e9, 1e9 - 9.0, 1e9 + 9.0), "ok", "9.000 s"),
        (clock_check(1e9, 1e9 + 3.0, 1e9 + 3.2), "warning", "3.0 s ahead of"),
        (clock_check(1e9, 1e9 - 3.2, 1e9 - 3.0), "warning", "3.0 s behind"),
        (directory_check("state", Path("/s"), 0o40700, True, "ext4"), "ok", "ext4"),
        (directory_check("state", Path("/s"), 0o40700, True, "nfs4"), "problem", "paths.state"),
        (directory_check("state", Path("/s"), 0o40700, True, "lustre"), "problem", "lustre"),
        (directory_check("state", Path("/s"), 0o40700, True, "tmpfs"), "warning", "paths.state"),
        (directory_check("run", Path("/r"), 0o40700, True, "tmpfs"), "ok", "tmpfs"),
        (directory_check("run", Path("/r"), 0o40755, True, "ext4"), "problem", "chmod 700 /r"),
        (directory_check("log", Path("/l"), 0o40500, False, "ext4"), "problem", "not writable"),
        (health_check(Finding("disk"), configured=True), "ok", "health check disk: passes"),
        (health_check(Finding("disk"), configured=False), "ok", "not configured"),
        (health_check(Finding("/c", "link down"), configured=True), "problem", "health check /c: link down"),
        (health_check(Finding("gpu", "1 of 2"), configured=False), "warning", "agent.health_checks"),
    ],
)
def test_a_finding_has_its_level_and_says_what_to_do(check: Check, level: str, said: str) -> None:
    assert check.level == level
    assert said in check.text + check.advice
    assert bool(check.advice) == (level != "ok")


def test_the_file_system_of_a_path_is_the_last_one_at_its_deepest_mount_point() -> None:
    mounts = [("/", "ext4"), ("/home", "nfs4"), ("/home", "ext4"), ("/home/a", "tmpfs")]
    expected = {"/": "ext4", "/homestead": "ext4", "/home/b": "ext4", "/home/a/state": "tmpfs"}
    assert {path: file_system(Path(path), mounts) for path in expected} == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [("2.6.0+cu124", (2, 6, 0)), ("6.1.0-13-amd64", (6, 1, 0)), ("27.0rc1", (27, 0)), ("", ()), ("x", ())],
)
def test_a_version_is_parsed_into_its_leading_numbers(text: str, expected: tuple[int, ...]) -> None:
    assert numbers(text) == expected


def test_a_port_that_is_listened_at_is_not_free() -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen()
        address = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        assert bind_error(address) == errno.EADDRINUSE
    assert bind_error(address) == 0
    assert bind_error("ipc:///run/c") is None
    assert bind_error("tcp://192.0.2.1:1") is None
    assert bind_error("tcp://a..b:1") == UNKNOWN_HOST


def test_an_ipv6_port_that_is_listened_at_is_not_free() -> None:
    try:
        server = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this host has no IPv6")
    with server:
        address = f"tcp://[::1]:{server.getsockname()[1]}"
        assert bind_error(address) == errno.EADDRINUSE
    assert bind_error(address) == 0


def test_a_hostfile_is_read_as_cluster_up_does(tmp_path: Path) -> None:
    path = tmp_path / "hosts"
    assert hostfile(path)[0].text == f"{path}: can't be read: No such file or directory"
    path.write_text("gpu-01 slots=8\ngpu-02:8 max_slots=9\n")
    found = [check.text for check in hostfile(path) if check.level == "ok"]
    assert found[0] == f"{path}: 2 hosts, the head is gpu-01"
    assert "max_slots is ignored" in found[1]
    path.write_text("gpu-01 slot=8\ngpu;02\n")
    assert [(check.level, check.text[: len(str(path)) + 8]) for check in hostfile(path)] == [
        ("problem", f"{path}, line 1"),
        ("problem", f"{path}, line 2"),
    ]


@pytest.mark.parametrize(
    ("configured", "gpus", "level", "said"),
    [
        (0, Gpus(), "ok", "GPUs: none, workers use Gloo on the CPU; slots: 8 (no GPUs and 2 CPUs)"),
        (0, Gpus(4, 4), "ok", "GPUs: 4; slots: 4 (one for each GPU)"),
        (2, Gpus(4, 4), "ok", "GPUs: 4; slots: 2 (agent.slots)"),
        (
            0,
            Gpus(4, 2, "CUDA_VISIBLE_DEVICES"),
            "ok",
            "GPUs: 4, CUDA_VISIBLE_DEVICES selects 2 of them; slots: 2 (one for",
        ),
        (
            0,
            Gpus(4, 0, "CUDA_VISIBLE_DEVICES"),
            "warning",
            "GPUs: 4, but CUDA_VISIBLE_DEVICES selects none of them; slots: 8",
        ),
        (
            0,
            Gpus(1, 1, "", 7),
            "warning",
            "divided into 7 MIG devices; a process sees only the first one; slots: 1",
        ),
        (0, Gpus(1, 3, "CUDA_VISIBLE_DEVICES", 7), "ok", "slots: 3 (one for each GPU)"),
    ],
)
def test_the_number_of_slots_is_shown_with_its_reason(configured: int, gpus: Gpus, level: str, said: str) -> None:
    checks = gpus_and_slots(configured, gpus, 2)
    assert [check.level for check in checks] == [level, "ok"]
    assert said in "; ".join(check.text for check in checks)
    assert bool(checks[0].advice) == (level != "ok")


def test_the_key_check_passes_if_keys_are_private_or_not_needed(tmp_path: Path) -> None:
    assert keys(load(None, {}, {})).level == "ok"
    open_to_all = load(None, {}, {"security.insecure": True})
    assert (keys(open_to_all).level, "--insecure" in keys(open_to_all).text) == ("warning", True)
    chosen = load(None, {}, {"security.keys": str(tmp_path / "keys")})
    assert "seamark keys init" in keys(chosen).text
    keyring(tmp_path / "keys", alice="operator")
    assert keys(chosen) == Check("ok", f"keys: {tmp_path / 'keys'}, yours is alice")
    (tmp_path / "keys/alice.key").chmod(0o644)
    assert keys(chosen).level == "problem"
    of_node = load(None, {}, {"security.keys": str(tmp_path / "gpu-07"), "agent.node": "gpu-07"})
    keyring(tmp_path / "gpu-07", **{"gpu-07": "node"})
    assert "for node gpu-07" in keys(of_node).text
    assert keys(of_node).level == "ok", "a node needs no operator's key"


@pytest.mark.parametrize(
    ("configured", "level", "said"),
    [
        ({}, "ok", "access: only ann can run programs, as ann"),
        ({"coordinator.address": "tcp://127.0.0.1:5"}, "problem", "every user of this host can run programs as ann"),
        (
            {"lighthouse.events": "tcp://[::1]:5"},
            "problem",
            "can disturb the cluster's jobs (tcp://[::1]:5",
        ),
        (
            {"coordinator.address": "tcp://localhost:5", "security.keys": "/k"},
            "ok",
            "everyone with an operator's key or the daemons' key can run programs as ann",
        ),
        (
            {
                "coordinator.address": "tcp://head:5",
                "lighthouse.address": "tcp://127.0.0.1:6",
                "security.insecure": True,
            },
            "warning",
            "everyone on the network can run programs as ann",
        ),
        ({"coordinator.address": "ipc:///srv/c", "security.keys": "/k"}, "ok", "only ann"),
    ],
)
def test_the_access_check_says_who_can_run_programs_as_which_user(
    configured: dict[str, object], level: str, said: str, tmp_path: Path
) -> None:
    settings = load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, configured)
    check = access_check(suite_access(settings, "ann"))
    assert (check.level, said in check.text) == (level, True), check
    assert ("security.keys" in check.advice) == (level != "ok")


def test_a_state_directory_that_cannot_be_made_is_a_problem_among_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "/dev/null")
    run, state, log = directories(load(None, {}, {}))
    assert run.level != "problem"
    assert (state.level, log.level) == ("problem", "problem")
    assert "set XDG_STATE_HOME" in state.text


@pytest.mark.parametrize(("version", "levels"), [("2.21.5", ["warning"]), ("2.26.2", ["ok"]), ("", [])])
def test_an_nccl_that_is_too_old_for_restarts_in_process_is_named(version: str, levels: list[str]) -> None:
    checks = host.nccl(version)
    assert [check.level for check in checks] == levels
    assert all(f"NCCL {version}" in check.text for check in checks)


def test_the_version_of_nccl_is_that_which_torch_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    expected = ".".join(map(str, torch.cuda.nccl.version())) if torch.distributed.is_nccl_available() else ""
    assert host.nccl_of_torch(Gpus(installed=1)) == expected
    # As for a build that does not come from PyPI.
    monkeypatch.setattr(host, "requires", lambda name: None)
    assert host.nccl_of_torch(Gpus(installed=1)) == expected
    assert host.nccl_of_torch(Gpus()) == ""
