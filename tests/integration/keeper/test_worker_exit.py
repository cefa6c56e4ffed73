"""The end of a worker: its destructors, what a restart waits for, and the results of ranks that were replaced late."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support.keepers import FORCE_EXEC, keeper, play, running
from support.standalone import TORCH, standalone, until

pytestmark = pytest.mark.integration

SLOW = """
import os, socket, sys, time

class Slow:
    def __del__(self, exists=os.path.exists, sleep=time.sleep, open=open):
        print("in the destructor")
        while not exists("go on"):
            sleep(0.05)
        open("freed", "w").close()

slow = Slow()
"""


def script(home: Path, source: str) -> Path:
    (home / "script.py").write_text(f"import os; os.chdir({str(home)!r})\n{source}")
    return home / "script.py"


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_objects_that_only_a_preloaded_module_holds_are_freed(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory, preload=["json"]) as session:
            path = session.script(
                """
                import json, os
                class Table:
                    def __del__(self, write=os.write, file=os.open("table", os.O_WRONLY | os.O_CREAT)):
                        write(file, b"the last row")
                json.JSONEncoder.table = Table()
                """
            )
            exited, output = await session.run("worker", path, env=env)
            assert (exited.status, output) == (0, "")
            assert (directory / "table").read_text() == "the last row"

    play(scenario())


def test_exit_codes_are_those_of_python(directory: Path) -> None:
    endings = [
        *(f"sys.exit({code})" for code in ("", "256", "-1", "True", "'text'", "0.0")),
        "raise KeyboardInterrupt",
        "sys.stdout = open('/dev/full', 'w'); print(1)",
        "atexit.register(os._exit, 7); sys.exit(3)",
        "os.fork() or sys.exit(5); os.wait()",
    ]

    async def scenario() -> None:
        async with keeper(directory) as session:
            for ending in endings:
                path = session.script(f"import atexit, os, sys; {ending}")
                exited, _ = await session.run("worker", path, incarnation=ending)
                assert exited.status == subprocess.run([sys.executable, path], capture_output=True).returncode, ending

    play(scenario())


def test_a_script_that_ends_right_after_a_collective_is_not_aborted(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(
                """
                import os, sys, time, torch, torch.distributed as dist
                class Slow:
                    def __del__(self, sleep=time.sleep):
                        sleep(0.2)
                slow = Slow()
                dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
                # As on a busy host, Gloo's thread gets neither a processor nor the lock before the script ends.
                processor = min(os.sched_getaffinity(0))
                for thread in map(int, os.listdir("/proc/self/task")):
                    os.sched_setaffinity(thread, [processor])
                    os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
                sys.setswitchinterval(100)
                dist.all_reduce(torch.ones(1_000_000), async_op=True)
                end = time.monotonic() + 0.3
                while time.monotonic() < end:
                    pass
                """
            )
            exited, output = await session.run("worker", path)
            assert (exited.status, output) == (0, "")

    play(scenario())


@pytest.mark.parametrize("held", ["", "open('out', 'a')", "socket.create_server(('127.0.0.1', int(sys.argv[1])))"])
def test_a_failure_is_reported_first_and_the_next_worker_waits_only_for_what_is_held(
    directory: Path,
    held: str,
) -> None:
    with socket.socket() as probe:
        port = next(port for port in range(19_000, 20_000) if probe.connect_ex(("127.0.0.1", port)))

    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(f"{SLOW}\nslow.held = {held or None}\nsys.exit(3)")
            await session.start("worker", path, str(port))
            exited = await session.next_exit()
            assert (exited.status, running(exited.pid)) == (3, True)
            if not held:
                # A stop that waited for the destructor would kill it after this grace time.
                assert await session.client.stop(20, final=False) == []
            following = session.script("import os; print(os.path.exists('freed'))", "next.py")
            await session.start("next", following)
            if held:
                await session.spare()  # it is forked half a second after the start
                (directory / "go on").touch()
            assert await session.printed("next") == [str(bool(held))]
            (directory / "go on").touch()
            await until((directory / "freed").exists, "the destructor's end")

    play(scenario())


def test_a_stop_lets_the_destructors_end(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            await session.start("ends", session.script(SLOW))
            other = "import signal\nsignal.signal(15, lambda *_: open('go on', 'w'))\nprint()\nsignal.pause()"
            await session.start("other", session.script(other, "other.py"))
            await session.printed("ends"), await session.printed("other")
            assert await session.client.stop(20) == []
            assert (directory / "freed").exists()

    play(scenario())


def test_threads_exit_functions_and_destructors_that_work_have_no_deadline(directory: Path) -> None:
    async def scenario() -> None:
        (directory / "uploads.py").write_text("import atexit, time; atexit.register(time.sleep, 0.7)")
        env = {"PYTHONPATH": str(directory), "SEAMARK_EXIT_TIMEOUT": "0.3"}
        async with keeper(directory, preload=["uploads"], env=env) as session:
            path = session.script(
                """
                import threading, time
                class Busy:
                    def __del__(self, used=time.process_time):
                        end = used() + 0.7
                        while used() < end:
                            pass
                busy = Busy()
                threading.Thread(target=time.sleep, args=[0.7]).start()
                """
            )
            exited, _ = await session.run("worker", path, env=env)
            assert (exited.status, exited.hung) == (0, "")

    play(scenario())


def test_workers_do_not_share_a_compressed_file_of_a_preloaded_module(directory: Path) -> None:
    async def scenario() -> None:
        (directory / "journal.py").write_text("import gzip; file = gzip.open('journal.gz', 'at')")
        async with keeper(directory, preload=["journal"], env={"PYTHONPATH": str(directory)}) as session:
            assert "a file with gzip" in (session.client.ready.reason or "")

    play(scenario())


@pytest.mark.parametrize(("held", "code", "said"), [("None", 0, "no file open"), ("open('out', 'w')", 3, "/out")])
def test_the_terminal_names_a_destructor_that_hangs(tmp_path: Path, held: str, code: int, said: str) -> None:
    options = ("--nproc-per-node", "1", "--preload", "none", "--env", "SEAMARK_EXIT_TIMEOUT=0.5")
    with standalone(tmp_path, *options, script=script(tmp_path, f"{SLOW}\nslow.held = {held}")) as run:
        assert run.finish() == code, run.text()
        assert "because a destructor hangs (SEAMARK_EXIT_TIMEOUT=0.5)" in run.text()
        assert said in run.text()


KILLED_LATE = """
import os, pathlib, seamark, torch
from seamark.inprocess.rank_assignment import MaxActiveWorldSize

@seamark.Wrapper(rank_assignment=MaxActiveWorldSize(2))
def evaluate():
    with open("calls", "a") as calls:
        calls.write(os.environ["RANK"])
    return {value}

result, rank = evaluate(), os.environ["RANK"]
if rank == "1" and not os.path.exists("killed"):
    pathlib.Path("killed").touch()
    os.kill(os.getpid(), 9)
pathlib.Path(f"result-{{rank}}").write_text(repr(result))
"""


@pytest.mark.parametrize(
    ("value", "result", "calls", "said"),
    [
        ("0.1, {'rank': os.environ['RANK']}", "(0.1, {'rank': '1'})", 1, "gets the same return value"),
        ("torch.ones(1)", "tensor([1.])", 2, "all processes are restarted"),
    ],
    ids=["plain data", "a tensor"],
)
def test_a_rank_that_is_killed_after_the_call_writes_its_result(
    tmp_path: Path, value: str, result: str, calls: int, said: str
) -> None:
    path = script(tmp_path, KILLED_LATE.format(value=value))
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "3", script=path) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert said in run.text()
        assert "returns None on ranks that did not run it" in run.text()
    assert (tmp_path / "result-1").read_text() == result
    assert (tmp_path / "result-2").read_text() == "None"
    assert (tmp_path / "calls").read_text().count("1") == calls


ON_A_PORT = """
import os, socket, sys, threading, time
server = socket.create_server(("", int(os.environ["MASTER_PORT"]))).detach()
# The kernel closes the port only after it has freed the memory, and by then /proc shows no descriptors.
memory = b"x" * 300_000_000
threading.Thread(target=lambda held: time.sleep(100), args=[memory], daemon=True).start()
sys.exit(0 if os.environ["SEAMARK_GENERATION"] == "2" else 4)
"""


def test_a_restart_finds_the_port_of_the_failed_worker_free(tmp_path: Path) -> None:
    options = ("--nproc-per-node", "1", "--preload", "none", "--restart-policy", "any-failed")
    with standalone(tmp_path, *options, script=script(tmp_path, ON_A_PORT)) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "Address already in use" not in run.logs()


MANAGED = """
import seamark

results = open("results", "w")
results.write("complete")
manager = seamark.Manager(state_dict=lambda: {}, load_state_dict=lambda _: None, min_replica_size=1)
"""


def test_a_manager_that_is_not_shut_down_keeps_no_file_of_the_script_open(tmp_path: Path) -> None:
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "1", script=script(tmp_path, MANAGED)) as run:
        assert run.finish() == 0, run.text() + run.logs()
    assert (tmp_path / "results").read_text() == "complete"
