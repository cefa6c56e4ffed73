"""The monitor of ``seamark.autorestart``: its restart delays, the launchers' variables, and its refusals."""

from __future__ import annotations

import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping

import pytest

from seamark._base.system_calls import pidfd_open
from seamark._monitor.backoff import MAX_SHORT_LIVES, SHORT_LIFE
from seamark._monitor.launch import LaunchedRank, MonitorError
from seamark._monitor.monitor import Monitor, _Child
from seamark._monitor.slurm import SPAN, first_host, master_port
from seamark._worker.activity import progress
from seamark.autorestart import Lives, fork_and_monitor

TORCHRUN = {
    "RANK": "5",
    "WORLD_SIZE": "8",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "4",
    "MASTER_ADDR": "localhost",
    "MASTER_PORT": "29500",
    "TORCHELASTIC_RUN_ID": "run-7",
    "TORCHELASTIC_RESTART_COUNT": "2",
}
SRUN = {
    "SLURM_PROCID": "5",
    "SLURM_NTASKS": "8",
    "SLURM_LOCALID": "1",
    "SLURM_TASKS_PER_NODE": "4(x2)",
    "SLURM_JOB_ID": "77",
    "SLURM_STEP_ID": "3",
    "MASTER_ADDR": "127.0.0.1",
    "MASTER_PORT": "29500",
}


@pytest.mark.parametrize(
    ("lived", "delays"),
    [
        ([1.0] * 5, [5.0, 10.0, 20.0, 40.0, 60.0]),
        ([1.0, 1.0, SHORT_LIFE, 1.0], [5.0, 10.0, 5.0, 5.0]),
        ([SHORT_LIFE] * 3, [5.0, 5.0, 5.0]),
    ],
)
def test_restart_delays_double_while_the_process_keeps_dying_early(lived: list[float], delays: list[float]) -> None:
    lives, found = Lives(), []
    for seconds in lived:
        lives = lives.after(seconds)
        found.append(lives.delay(5.0))
    assert found == delays


def test_an_initial_delay_above_the_maximum_is_kept() -> None:
    assert Lives(3).delay(90.0) == 90.0


def test_ten_early_deaths_in_a_row_exceed_the_limit() -> None:
    lives = Lives()
    for _ in range(MAX_SHORT_LIVES - 1):
        lives = lives.after(0.1)
    assert not lives.too_many
    assert lives.after(0.1).too_many
    assert not lives.after(SHORT_LIFE).too_many


@pytest.mark.parametrize(
    ("change", "local_world_size"),
    [
        ({"SLURM_TASKS_PER_NODE": "4(x2)", "SLURM_NODEID": "1"}, 4),
        ({"SLURM_TASKS_PER_NODE": "2,6", "SLURM_NODEID": "1"}, 6),
        ({"SLURM_TASKS_PER_NODE": "4(x2),3,7", "SLURM_NODEID": "2"}, 3),
        ({"SLURM_TASKS_PER_NODE": "8", "SLURM_STEP_TASKS_PER_NODE": "2(x4)", "SLURM_NODEID": "3"}, 2),
    ],
)
def test_slurm_tells_how_many_tasks_each_host_has(change: dict[str, str], local_world_size: int) -> None:
    assert LaunchedRank.read(SRUN | change).local_world_size == local_world_size


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"SLURM_TASKS_PER_NODE": "4(x"}, "SLURM_TASKS_PER_NODE='4\\(x'.*not in the format that Slurm"),
        ({"SLURM_NODEID": "one"}, "SLURM_NODEID='one'"),
        ({"SLURM_NODEID": "2"}, "has no entry for node 2"),
        ({"SLURM_JOB_ID": "x"}, "SLURM_JOB_ID='x' must be a whole number"),
        ({"SLURM_STEP_ID": None}, "SLURM_PROCID is not set: start this script with torchrun, srun"),
    ],
)
def test_malformed_slurm_variables_are_refused_by_name(change: dict[str, str | None], sentence: str) -> None:
    environ = {name: value for name, value in (SRUN | change).items() if value is not None}
    with pytest.raises(MonitorError, match=sentence):
        LaunchedRank.read(environ)


def test_a_step_of_fewer_tasks_than_its_job_is_a_world_of_its_own() -> None:
    """With ``srun --preserve-env`` SLURM_NTASKS is the job's."""
    assert LaunchedRank.read(SRUN | {"SLURM_NTASKS": "16", "SLURM_STEP_NUM_TASKS": "8"}).world_size == 8


def test_slurm_names_the_first_host_and_a_port_where_the_environment_does_not() -> None:
    environ = {name: value for name, value in SRUN.items() if not name.startswith("MASTER_")}
    nodes = {"SLURM_STEP_NODELIST": "localhost,n[1-2]", "SLURM_JOB_NODELIST": "elsewhere"}
    place = LaunchedRank.read(environ | nodes)
    assert (place.master_addr, place.master_port) == ("127.0.0.1", master_port(77, 3))
    assert LaunchedRank.read(environ | nodes | {"MASTER_PORT": "29500"}).master_port == 29_500
    assert LaunchedRank.read(environ | {"SLURM_JOB_NODELIST": "localhost"}).master_addr == "127.0.0.1"
    with pytest.raises(MonitorError, match="MASTER_ADDR is not set"):
        LaunchedRank.read(environ)


@pytest.mark.parametrize(
    ("nodes", "host"),
    [
        ("n1", "n1"),
        ("a,b", "a"),
        ("gpu-[07-10,12],head", "gpu-07"),
        ("n[5,7]", "n5"),
        ("rack[1-2]node[03-04]", "rack1node03"),
        ("a[1-2]x,b", "a1x"),
        ("", ""),
    ],
)
def test_the_first_host_is_parsed_from_a_slurm_node_list(nodes: str, host: str) -> None:
    assert first_host(nodes) == host


def test_steps_side_by_side_have_ports_of_their_own_below_those_that_linux_gives_out() -> None:
    ports = sorted(master_port(job, step) for job in range(4_000_000, 4_000_040) for step in range(20))
    assert all(after - before >= SPAN for before, after in itertools.pairwise(ports))
    assert ports[0] > 1_024
    assert ports[-1] + SPAN <= 32_768


@pytest.mark.parametrize(("environ", "job", "generation"), [(TORCHRUN, "run-7", 2), (SRUN, "slurm-77.3", 0)])
def test_rank_and_job_are_read_from_the_variables_of_torchrun_or_slurm(
    environ: Mapping[str, str], job: str, generation: int
) -> None:
    place = LaunchedRank.read(environ)
    assert (place.rank, place.world_size, place.local_rank, place.local_world_size) == (5, 8, 1, 4)
    assert (place.job, place.generation, place.member) == (job, generation, f"{job}/5")
    assert (place.master_addr, place.host, place.serves) == ("127.0.0.1", "127.0.0.1", False)
    assert (place.lighthouse, place.events) == ("tcp://127.0.0.1:29503", "tcp://127.0.0.1:29504")


def test_rank_0_serves_the_lighthouse_unless_one_is_named() -> None:
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    assert LaunchedRank.read(alone).serves
    assert LaunchedRank.read(alone).job == "127.0.0.1:29500"
    named = {
        "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://127.0.0.1:1",
        "SEAMARK_LIGHTHOUSE_EVENTS": "tcp://127.0.0.1:2",
        "SEAMARK_JOB": "j",
    }
    place = LaunchedRank.read(alone | named)
    assert (place.serves, place.lighthouse, place.events, place.job) == (
        False,
        "tcp://127.0.0.1:1",
        "tcp://127.0.0.1:2",
        "j",
    )


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"RANK": None}, "RANK or SLURM_PROCID is not set: start this script with torchrun"),
        ({"RANK": "five"}, "RANK='five' must be a whole number"),
        ({"RANK": "8"}, "rank 8 of 8 .* is out of range"),
        ({"LOCAL_RANK": "4"}, "local rank 4 of 4"),
        ({"MASTER_ADDR": None}, "MASTER_ADDR is not set"),
        ({"MASTER_ADDR": "10.1.2.3"}, "SEAMARK_INSECURE=1"),
        (
            {"SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://10.1.2.3:1", "SEAMARK_LIGHTHOUSE_EVENTS": "tcp://10.1.2.3:2"},
            "INSECURE",
        ),
        ({"MASTER_PORT": "65534"}, "choose one from 1 to 65531"),
        ({"SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://127.0.0.1:1"}, "set both SEAMARK_LIGHTHOUSE_ADDRESS"),
    ],
)
def test_missing_or_contradictory_launcher_variables_are_refused(change: dict[str, str | None], sentence: str) -> None:
    environ = {name: value for name, value in (TORCHRUN | change).items() if value is not None}
    with pytest.raises(MonitorError, match=sentence):
        LaunchedRank.read(environ)


@pytest.mark.parametrize(
    ("environ", "master"),
    [
        (TORCHRUN | {"LOCAL_WORLD_SIZE": "8"}, "127.0.0.1"),
        (SRUN | {"SLURM_TASKS_PER_NODE": "8"}, "127.0.0.1"),
        ({"RANK": "0", "WORLD_SIZE": "1", "MASTER_PORT": "29500"}, "127.0.0.1"),
        (TORCHRUN | {"LOCAL_WORLD_SIZE": "8", "SEAMARK_SECURITY_KEYS": "/keys"}, "10.9.0.1"),
        (TORCHRUN, None),
        ({"RANK": "1", "LOCAL_RANK": "1", "WORLD_SIZE": "2", "MASTER_PORT": "29500"}, None),
    ],
)
def test_only_a_job_of_one_host_needs_no_keys_on_a_host_with_a_network_address(
    environ: dict[str, str], master: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("seamark._monitor.launch.source_towards", lambda address: address)
    environ = environ | {"MASTER_ADDR": "10.9.0.1"}
    if master is None:
        with pytest.raises(MonitorError, match="would be unencrypted"):
            LaunchedRank.read(environ)
        return
    place = LaunchedRank.read(environ)
    assert (place.master_addr, place.host, place.lighthouse) == (master, master, f"tcp://{master}:29503")


def test_an_external_lighthouse_requires_a_job_name() -> None:
    environ = TORCHRUN | {
        "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://127.0.0.1:1",
        "SEAMARK_LIGHTHOUSE_EVENTS": "tcp://127.0.0.1:2",
    }
    del environ["TORCHELASTIC_RUN_ID"]
    with pytest.raises(MonitorError, match="set SEAMARK_JOB to a name"):
        LaunchedRank.read(environ)


def test_a_negative_delay_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SEAMARK_ADDRESS", raising=False)
    with pytest.raises(ValueError, match="0 or more seconds"):
        fork_and_monitor(restart_delay=-1.0)


def test_a_negative_number_of_restarts_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SEAMARK_ADDRESS", raising=False)
    with pytest.raises(ValueError, match="max_restarts must be 0 or more"):
        fork_and_monitor(max_restarts=-1)


def test_under_an_agent_no_monitor_is_forked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEAMARK_ADDRESS", "ipc:///nowhere")
    # A process of its own, in which a monitor could be forked: this one has torch and threads.
    call = (
        "import os; from seamark.autorestart import fork_and_monitor\n"
        "print(os.getpid(), flush=True); fork_and_monitor(); print(os.getpid())"
    )
    before, after = subprocess.check_output([sys.executable, "-c", call], text=True, timeout=30).split()
    assert after == before


@pytest.mark.parametrize(
    ("before", "sentence"),
    [
        ("import sys; sys.modules['torch'] = sys", "torch is imported already"),
        ("import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()", "2 threads are"),
    ],
)
def test_a_process_that_must_not_fork_is_refused(before: str, sentence: str) -> None:
    call = f"{before}\nfrom seamark.autorestart import fork_and_monitor\nfork_and_monitor()"
    done = subprocess.run([sys.executable, "-c", call], capture_output=True, text=True, check=False, env=TORCHRUN)
    assert done.returncode == 1
    assert sentence in done.stderr
    assert "the first statement" in done.stderr.replace("\n", " ")


def test_the_module_needs_the_standard_library_alone() -> None:
    call = "import seamark.autorestart, sys; print(sorted({'torch', 'zmq', 'msgspec', 'numpy'} & set(sys.modules)))"
    assert subprocess.check_output([sys.executable, "-c", call], text=True).strip() == "[]"


@pytest.mark.parametrize(("command", "status"), [("exit 7", 7), ("kill -9 $$", -9), ("exit 0", 0)])
def test_a_new_companion_hears_how_the_last_short_life_has_ended(capsys, command: str, status: int) -> None:
    monitor = Monitor(LaunchedRank.read(TORCHRUN | {"RANK": "0", "LOCAL_RANK": "0"}), 1.0, None, frozenset({0}))
    monitor._exit, monitor._lives = sys.exit, Lives(MAX_SHORT_LIVES - 1)
    pid = os.posix_spawnp("sh", ["sh", "-c", command], os.environ, setpgroup=0)
    monitor._child = _Child("last", pid, pidfd_open(pid), progress.create(), time.monotonic())
    monitor._watched.add(monitor._child.pidfd, monitor._child_ended)
    monitor._socket, companion = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with companion:
        with monitor._socket:
            monitor._child_ended()
            monitor._agent_address = "the companion serves"
            monitor._tell_all()
        heard = [json.loads(packet) for packet in iter(lambda: companion.recv(4_096), b"")]
    for fd in (monitor._woken, monitor._wake, monitor._memory):
        os.close(fd)
    assert [(one["is"], one.get("status")) for one in heard] == [("last", None), ("ended", status), ("gone", None)]
    assert ("giving up after 10 consecutive early exits" in capsys.readouterr().err) == bool(status)
