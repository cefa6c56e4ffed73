"""Settings: which source wins, and that every mistake is found, named and explained at once."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import msgspec
import pytest

from seamark._protocol import setting_sources
from seamark._protocol.own_cluster import configured_location, find_lighthouse
from seamarkd.config.loading import load
from seamarkd.config.settings import ADDRESSES, Settings, SettingsError
from seamarkd.config.validation import check_coordinator_access
from support.checkout import ROOT

CONF = ROOT / "conf/seamark.toml"


@pytest.fixture(autouse=True)
def _no_system_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(setting_sources, "SYSTEM_FILE", tmp_path / "none.toml")


def problems(config: Path | None = None, environ: dict[str, str] | None = None, **flags: object) -> list[str]:
    with pytest.raises(SettingsError) as raised:
        load(config, environ or {}, {name.replace("__", "."): value for name, value in flags.items()})
    assert str(raised.value).splitlines() == raised.value.problems
    return raised.value.problems


def written(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "seamark.toml"
    path.write_text(text)
    return path


def test_the_shipped_file_holds_every_key_with_its_default() -> None:
    assert tomllib.loads(CONF.read_text()) == msgspec.to_builtins(Settings())
    assert load(CONF, {}, {}) == load(None, {}, {})


def test_the_default_addresses_are_private_unix_sockets(tmp_path: Path) -> None:
    chosen = load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {})
    sockets = f"ipc://{tmp_path}/seamark/suite"
    assert (chosen.lighthouse.address, chosen.lighthouse.events) == (f"{sockets}/lighthouse", f"{sockets}/events")
    assert chosen.coordinator.address == f"{sockets}/coordinator"
    partly = load(None, {"SEAMARK_COORDINATOR_ADDRESS": "tcp://127.0.0.1:5"}, {"paths.run": "/r"})
    assert (partly.lighthouse.address, partly.coordinator.address) == ("ipc:///r/suite/lighthouse", "tcp://127.0.0.1:5")


def test_a_run_directory_too_long_for_a_socket_path_is_refused(tmp_path: Path) -> None:
    environ = {"XDG_RUNTIME_DIR": str(tmp_path / ("x" * 107))}
    (problem,) = problems(environ=environ)
    assert problem.endswith("choose a shorter run directory")
    elsewhere = {key: f"tcp://127.0.0.1:{port}" for port, key in enumerate(ADDRESSES, 5)}
    assert load(None, environ, elsewhere).coordinator.address == "tcp://127.0.0.1:7"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to make a directory of another user's")
@pytest.mark.parametrize("whose", ["seamark", "seamark/suite"])
def test_a_socket_directory_that_another_user_owns_is_refused(whose: str, tmp_path: Path) -> None:
    (tmp_path / whose).mkdir(parents=True)
    os.chown(tmp_path / whose, 61_001, 61_001)
    (problem,) = problems(environ={"XDG_RUNTIME_DIR": str(tmp_path)})
    assert f"{tmp_path / whose} belongs to user 61001" in problem


def test_flags_override_the_environment_which_overrides_the_file_and_the_defaults(tmp_path: Path) -> None:
    path = written(tmp_path, '[log]\nlevel = "error"\nformat = "json"\n[agent]\nslots = 3\nnode = "n"\n')
    environ = {"SEAMARK_LOG_LEVEL": "debug", "SEAMARK_AGENT_SLOTS": "4"}
    found = load(path, environ, {"agent.slots": 5, "agent.node": None})
    assert (found.agent.slots, found.log.level, found.log.format, found.agent.node) == (5, "debug", "json", "n")
    assert found.slots == 5
    assert found.lighthouse.beat_interval == Settings().lighthouse.beat_interval


def test_the_config_file_comes_from_the_option_then_the_environment_then_the_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {}
    for name in ("option", "environment", "system"):
        files[name] = tmp_path / f"{name}.toml"
        files[name].write_text(f'agent.node = "{name}"')
    environ = {"SEAMARK_CONFIG": str(files["environment"])}
    monkeypatch.setattr(setting_sources, "SYSTEM_FILE", files["system"])
    assert load(files["option"], environ, {}).node == "option"
    assert load(None, environ, {}).node == "environment"
    assert load(None, {"SEAMARK_CONFIG": ""}, {}).node == "system"


def test_all_problems_are_listed_at_once_with_their_place(tmp_path: Path) -> None:
    path = written(
        tmp_path,
        '[security]\nkeys = "here"\n'
        '[lighthose]\naddress = "x"\n[coordinator]\nadress = "y"\n[agent]\nslots = true\n[log]\nlevel = 3\n',
    )
    found = problems(path, {"SEAMARK_SECURITY_INSECURE": "maybe"}, paths__run="here", log__formt="text")
    assert found == [
        f"{path}: lighthose: no such section; did you mean lighthouse?",
        f"{path}: coordinator.adress: no such key; did you mean address?",
        "--log-formt: log.formt: no such setting; did you mean log.format?",
        f"{path}: agent.slots: must be a whole number from 0 to 65535, not True",
        f"{path}: log.level: must be one of debug, error, info, warning, not 3",
        "SEAMARK_SECURITY_INSECURE: security.insecure: must be true or false, not 'maybe'",
        "--paths-run: paths.run: must be an absolute path, not here",
        f"{path}: security.keys: must be an absolute path, not here",
    ]


def test_a_shared_suite_needs_an_existing_group_and_unix_sockets() -> None:
    addresses = {"coordinator__address": "tcp://127.0.0.1:29712"}
    over_tcp, unknown = problems(None, {}, security__group="no such group", **addresses)
    assert "remove coordinator.address or security.group" in over_tcp
    assert "this host has no group no such group: create it with groupadd" in unknown
    assert load(None, {"SEAMARK_SECURITY_GROUP": "root"}, {}).coordinator.address == (
        "ipc:///run/seamark-shared/coordinator"
    )


@pytest.mark.parametrize("text", ["", "soon", "-5", "nan", "inf", "0.5", "4000"])
def test_an_invalid_or_out_of_range_duration_is_refused(text: str) -> None:
    (problem,) = problems(None, {"SEAMARK_LIGHTHOUSE_AGENT_GRACE": text})
    assert problem.startswith("SEAMARK_LIGHTHOUSE_AGENT_GRACE: lighthouse.agent_grace: ")
    assert problem.endswith(f"must be a number of seconds from 1 to 3600, not {text!r}")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            '["disk", "shn"]',
            "'shn' is neither one of Seamark's checks nor the absolute path of an executable file; did",
        ),
        ('["checks/fabric"]', "'checks/fabric' is neither"),
        ('["/a\\u0007"]', "is neither"),
        ("3", "must be a list of quoted strings, not 3"),
        ("[1]", "must be a list of quoted strings, not [1]"),
    ],
)
def test_invalid_health_checks_are_refused(tmp_path: Path, text: str, problem: str) -> None:
    path = written(tmp_path, f"[agent]\nhealth_checks = {text}\n")
    (said,) = problems(path)
    assert said.startswith(f"{path}: agent.health_checks: ")
    assert problem in said


@pytest.mark.parametrize(
    ("notice", "valid"),
    [
        ("/run/preempted", True),
        ("http://169.254.169.254/latest/meta-data/spot/instance-action", True),
        ("https://metadata:8080/x", True),
        ("aws", True),
        ("google", True),
        ("azure+http://127.0.0.1:8080", True),
        ("aws+", False),
        ("aws+127.0.0.1", False),
        ("gcp", False),
        ("preempted", False),
        ("ftp://host/x", False),
        ("http://", False),
        ("http://host:port/", False),
        ("http://[::1/", False),
    ],
)
def test_a_preemption_notice_is_a_file_a_page_or_a_cloud(notice: str, valid: bool) -> None:
    environ = {"SEAMARK_AGENT_PREEMPTION_NOTICE": notice}
    if valid:
        assert load(None, environ, {}).agent.preemption_notice == notice
    else:
        (said,) = problems(None, environ)
        assert said.startswith("SEAMARK_AGENT_PREEMPTION_NOTICE: agent.preemption_notice: must be the absolute path")


def test_health_checks_are_read_from_the_file_and_from_the_environment(tmp_path: Path) -> None:
    path = written(tmp_path, '[agent]\nhealth_checks = ["gpu", "/etc/fabric"]\n')
    assert load(path, {}, {}).agent.health_checks == ["gpu", "/etc/fabric"]
    assert load(path, {"SEAMARK_AGENT_HEALTH_CHECKS": "disk, /b,"}, {}).agent.health_checks == ["disk", "/b"]
    assert load(path, {"SEAMARK_AGENT_HEALTH_CHECKS": ""}, {}).agent.health_checks == []


@pytest.mark.parametrize(
    ("key", "value", "problem"),
    [
        ("LOG_WORKER_MAX_BYTES", "1000", "must be a whole number from 1048576 to 1099511627776"),
        ("LOG_WORKER_GENERATIONS", "0", "must be a whole number from 1 to 1000"),
        ("AGENT_SLOTS", "65536", "must be a whole number from 0 to 65535, not '65536'"),
        ("AGENT_SLOTS", "2.5", "must be a whole number from 0 to 65535, not '2.5'"),
        pytest.param("AGENT_NODE", 191 * "n", "must be text of at most 190 characters", id="long-node"),
        ("LOG_FORMAT", "xml", "must be one of json, text, not 'xml'"),
        ("AGENT_HEALTH_INTERVAL", "0.5", "must be a number of seconds from 1 to 86400"),
    ],
)
def test_values_out_of_their_range_are_refused(key: str, value: str, problem: str) -> None:
    (said,) = problems(None, {f"SEAMARK_{key}": value})
    assert problem in said


def test_an_int_is_accepted_as_a_duration(tmp_path: Path) -> None:
    assert load(written(tmp_path, "[lighthouse]\nagent_grace = 30\n"), {}, {}).lighthouse.agent_grace == 30.0


def test_a_file_that_is_not_toml_or_not_there_is_named(tmp_path: Path) -> None:
    assert "line 2" in problems(written(tmp_path, "[log]\nlevel = \n"))[0]
    assert "No such file" in problems(tmp_path / "absent.toml")[0]
    assert problems(written(tmp_path, 'log = "info"'))[0].endswith("log: is a section: write it as [log]")


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1:1",
        "http://127.0.0.1:1",
        "tcp://127.0.0.1",
        "tcp://:1",
        "tcp://127.0.0.1:0",
        "tcp://127.0.0.1:x",
        "tcp://127.0.0.1:65536",
        "tcp://::1:5",
        "tcp://127.0.0.1;127.0.0.1:5",
        "tcp://127.0.0.1:٣",
        "ipc://relative",
        "ipc:///" + "x" * 107,
        "tcp://127.0.0.1\n:1",
        "tcp://[::1:1",
        "tcp://[head]:1",
        "tcp://127.0.0.300:1",
    ],
)
def test_a_bad_address_is_refused(address: str) -> None:
    found = problems(environ={"SEAMARK_COORDINATOR_ADDRESS": address})
    assert len(found) == 1
    assert found[0].startswith("SEAMARK_COORDINATOR_ADDRESS: coordinator.address: ")


@pytest.mark.parametrize(
    ("address", "said"),
    [
        ("head:29712", "head:29712: write tcp://head:29712"),
        ("[::1]:29712", "[::1]:29712: write tcp://[::1]:29712"),
        (
            "http://head:29712",
            "'http://head:29712': an address begins with tcp:// or ipc://, as in tcp://127.0.0.1:29712",
        ),
        ("tcp://head", "tcp://head: the port is missing, as in tcp://head:29712"),
        ("tcp://[fd00::1]", "tcp://[fd00::1]: the port is missing, as in tcp://[fd00::1]:29712"),
        ("tcp://fd00::1:29712", "write an IPv6 address in brackets, as in tcp://[::1]:29712"),
    ],
)
def test_the_error_for_a_malformed_address_shows_the_right_form(address: str, said: str) -> None:
    (problem,) = problems(environ={"SEAMARK_COORDINATOR_ADDRESS": address})
    assert problem.startswith("SEAMARK_COORDINATOR_ADDRESS: coordinator.address: ")
    assert problem.endswith(said)


@pytest.mark.parametrize("host", ["[fd00::1]", "[2001:DB8:0:0::1]", "[fe80::1%eth0]", "gpu-01", "gpu-01.example.org"])
def test_host_names_and_ipv6_addresses_are_accepted(host: str) -> None:
    address = f"tcp://{host}:5"
    environ = {
        "SEAMARK_COORDINATOR_ADDRESS": f" {address}\n",
        "SEAMARK_AGENT_HOST": host,
        "SEAMARK_SECURITY_INSECURE": "yes",
    }
    found = load(None, environ, {})
    assert found.coordinator.address == address
    assert found.agent.host == host.strip("[]"), "as the socket module takes it"


def test_an_agent_host_with_a_scheme_and_port_is_refused() -> None:
    (problem,) = problems(agent__host="tcp://head:1", security__insecure=True)
    assert (
        "agent.host: tcp://head:1 is not a host name: write the name or address by which other hosts reach this one"
        in problem
    )


def test_case_spaces_and_dashes_in_keys_and_values_are_tolerated(tmp_path: Path) -> None:
    path = written(
        tmp_path,
        '[Log]\nlevel = "INFO"\nFormat = "JSON "\n[LIGHTHOUSE]\nBeat-Interval = "0.5"\n'
        '[agent]\nslots = " 8"\nhealth_checks = ["GPU", " disk"]\nhost = "LocalHost"\n[security]\ninsecure = "No"\n',
    )
    found = load(path, {}, {})
    assert (found.log.level, found.log.format, found.lighthouse.beat_interval) == ("info", "json", 0.5)
    assert (found.agent.slots, found.agent.health_checks, found.security.insecure) == (8, ["gpu", "disk"], False)
    found = load(None, {"SEAMARK_LOG_LEVEL": "Warn\r", "SEAMARK_AGENT_HEALTH_CHECKS": "Disk, /Checks/A"}, {})
    assert (found.log.level, found.agent.health_checks) == ("warning", ["disk", "/Checks/A"])


def test_a_key_given_twice_in_different_case_is_refused(tmp_path: Path) -> None:
    path = written(tmp_path, '[log]\nlevel = "info"\nLevel = "debug"\n')
    assert problems(path) == [f"{path}: log.level: is given twice, with different capitalization"]


@pytest.mark.parametrize("address", ["tcp://127.0.0.1:29710", "tcp://localhost:29710"])
def test_two_equal_addresses_are_refused(address: str) -> None:
    environ = {"SEAMARK_COORDINATOR_ADDRESS": address, "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://127.0.0.1:29710"}
    found = problems(environ=environ)
    assert len(found) == 1
    assert "same address as lighthouse.address" in found[0]


@pytest.mark.parametrize("host", ["*", "0.0.0.0", "10.0.0.1", "head", "[::]", "[2001:db8::1]", "128.0.0.1"])
def test_an_address_beyond_loopback_needs_keys_or_insecure(host: str) -> None:
    environ = {"SEAMARK_COORDINATOR_ADDRESS": f"tcp://{host}:5"}
    found = problems(environ=environ)
    assert len(found) == 1
    assert "seamark keys init" in found[0]
    assert "--insecure" in found[0]
    assert load(None, environ, {"security.insecure": True}).security.insecure
    assert load(None, environ | {"SEAMARK_SECURITY_KEYS": "/etc/seamark/keys"}, {}).security.insecure is False
    assert load(None, environ | {"SEAMARK_SECURITY_INSECURE": "true"}, {}).coordinator.address.endswith(":5")


def test_an_agent_host_beyond_loopback_needs_insecure_too() -> None:
    assert "agent.host" in problems(agent__host="node-a")[0]
    assert "agent.host" in problems(agent__host="")[0]
    assert load(None, {}, {"agent.host": "node-a", "security.insecure": True}).agent.host == "node-a"


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost", "LOCALHOST", "[::1]", "ip6-localhost"])
def test_a_loopback_address_needs_neither_keys_nor_insecure(host: str) -> None:
    found = load(None, {"SEAMARK_COORDINATOR_ADDRESS": f"tcp://{host}:5"}, {})
    assert found.coordinator.address == f"tcp://{host}:5"
    assert not found.security.keys
    assert not found.security.insecure


def test_variables_that_name_no_setting_are_left_alone() -> None:
    environ = {"SEAMARK_ADDRESS": "x", "SEAMARK_LOG": "/x", "SEAMARK_LOG_LEVLE": "x"}
    assert load(None, environ, {}) == load(None, {}, {})


def test_directories_are_made_private(tmp_path: Path) -> None:
    found = load(None, {}, {"paths.run": str(tmp_path / "run"), "paths.state": str(tmp_path / "state")})
    made = [found.run_directory, found.state_directory, found.log_directory]
    assert made == [tmp_path / "run", tmp_path / "state", tmp_path / "state/log"]
    assert {path.stat().st_mode & 0o777 for path in made} == {0o700}


def test_a_file_without_addresses_loads_while_a_suite_with_two_heads_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    heads = {
        "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://a:29710,tcp://b:29710",
        "SEAMARK_LIGHTHOUSE_EVENTS": "tcp://a:29711,tcp://b:29711",
        "SEAMARK_COORDINATOR_ADDRESS": "tcp://a:29712,tcp://b:29712",
        "SEAMARK_COORDINATOR_DATABASE": "postgresql://db/seamark",
        "SEAMARK_SECURITY_INSECURE": "true",
    }
    monkeypatch.setattr("seamark._protocol.own_cluster.environment_of_running", lambda run: heads)
    file = written(tmp_path, "[agent]\nslots = 2\n")
    assert load(file, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}).coordinator.address.startswith("ipc://")


def test_directories_may_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    file = tmp_path / "seamark.toml"
    file.write_text('[security]\nkeys = "~/keys"\n')
    found = load(file, {"SEAMARK_PATHS_LOG": "~/log"}, {})
    assert (found.keys_directory, found.paths.log) == (tmp_path / "keys", f"{tmp_path}/log")
    assert configured_location({"SEAMARK_CONFIG": str(file)})["security.keys"] == f"{tmp_path}/keys"
    assert find_lighthouse("tcp://head:1", "", {"SEAMARK_SECURITY_KEYS": "~/keys"}).keys == f"{tmp_path}/keys"


def test_a_coordinator_on_a_loopback_port_starts_only_with_keys_or_insecure() -> None:
    port = {"coordinator.address": "tcp://127.0.0.1:5"}
    with pytest.raises(SettingsError, match="every user of this host could run programs as you"):
        check_coordinator_access(load(None, {}, port))
    for allowed in ({}, port | {"security.keys": "/keys"}, port | {"security.insecure": True}):
        check_coordinator_access(load(None, {}, allowed))
