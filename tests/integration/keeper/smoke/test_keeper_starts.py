"""A real keeper starts workers, or says why it cannot."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from seamark._base.system_calls import pidfd_send_signal
from seamarkd.agent.actions import keeper_client
from seamarkd.agent.actions.keeper_answers import KeeperError
from support.keepers import (
    FORCE_EXEC,
    environment,
    keeper,
    play,
)

pytestmark = pytest.mark.integration


def test_a_long_look_at_checkpoints_holds_up_nobody_else(directory: Path) -> None:
    """Of a file that takes as long to read as the test wants."""
    checkpoints = directory / "checkpoints"
    checkpoints.mkdir()
    content = checkpoints / "step_00000001.pt"
    os.mkfifo(content)
    (checkpoints / "step_00000001.done").write_text(json.dumps({"format": 1, "size": 9, "sha256": "0" * 64}))
    watched = {"SEAMARK_CHECKPOINT_DIR": str(checkpoints), "SEAMARK_CHECKPOINT_SECONDS": "600"}

    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script("print('begins', flush=True)")
            await session.start("slow", script, env=watched)
            exited, printed = await session.run("quick", script)
            assert (exited.slot, exited.status, printed) == ("quick", 0, "begins\n")
            assert session.log("slow").read_text() == "", "the script waits until its directory is in order"
            os.close(os.open(content, os.O_WRONLY))
            slow = await session.next_exit()
            assert (slow.slot, slow.status) == ("slow", 0)
            *said, begins = session.log("slow").read_text().splitlines()
            assert begins == "begins"
            assert [line.split(":")[:2] for line in said[-2:]] == [
                ["seamark", " Renamed step_00000001.pt to step_00000001.pt.quarantined"],
                ["seamark", f" {checkpoints} holds no valid checkpoint."],
            ]

    play(scenario())


@pytest.mark.parametrize(
    "more", [{"SEAMARK_CHECKPOINT_DIR": "/dev/null"}, {"PYTHONPATH": ""}, {"SEAMARK_CHECKPOINT_SECONDS": "soon"}]
)
def test_no_disorder_of_checkpoints_keeps_a_script_from_its_start(directory: Path, more: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            env = {"SEAMARK_CHECKPOINT_DIR": str(directory), "SEAMARK_CHECKPOINT_SECONDS": "5", **more}
            exited, printed = await session.run("worker", session.script("print('begins')"), env=env)
            assert exited.status == 0
            assert printed.endswith("begins\n")

    play(scenario())


@pytest.mark.parametrize("more", [{}, FORCE_EXEC])
def test_a_worker_is_bound_before_its_script_and_others_are_not(directory: Path, more: dict[str, str]) -> None:
    script = "import os; print(sorted(os.sched_getaffinity(0)))"
    all_of_them = sorted(os.sched_getaffinity(0))

    async def scenario() -> None:
        async with keeper(directory) as session:
            for slot, cpus, expected in (
                ("one", all_of_them[-1:], all_of_them[-1:]),
                ("all", (), all_of_them),
                # Such a one is taken away by nobody but an operator, and then a rank runs slower and does run.
                ("gone", (65_535,), all_of_them),
            ):
                exited, printed = await session.run(slot, session.script(script), env=more, cpus=cpus)
                assert (exited.status, exited.forked) == (0, not more)
                assert printed.splitlines()[-1] == str(expected)
            assert "seamark: can't bind to CPUs [65535]: Invalid argument" in printed

    play(scenario())


def test_start_is_idempotent(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script("print('started', flush=True); import signal; signal.pause()")
            one = await session.start("worker", path)
            two = await session.start("worker", path)
            assert one.process == two.process
            assert os.fstat(one.page).st_ino == os.fstat(two.page).st_ino
            other = await session.start("worker", path, incarnation="second")
            assert other.process.pid != one.process.pid
            await session.printed("worker", 2)
            listed = await session.client.list_processes()
            assert [held.process for held in listed] == [one.process, other.process]
            for held in listed:
                pidfd_send_signal(held.pidfd, signal.SIGKILL)
                held.close()
            assert {(await session.next_exit()).incarnation for _ in range(2)} == {"first", "second"}
            assert session.log("worker").read_text() == "started\n" * 2
            assert session.log("worker").stat().st_mode & 0o777 == 0o600

    play(scenario())


def test_a_start_that_was_answered_too_late_is_undone(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The keeper was stopped, or its host was busy, and nobody would have released the worker."""

    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script("import signal; signal.pause()")
            os.kill(session.client.ready.pid, signal.SIGSTOP)
            try:
                with monkeypatch.context() as soon, pytest.raises(KeeperError, match="answer 'start'") as refusal:
                    soon.setattr(keeper_client, "REQUEST_TIMEOUT", 0.1)
                    await session.start("late", script, held=True)
            finally:
                os.kill(session.client.ready.pid, signal.SIGCONT)
            assert refusal.value.code == "timeout"
            exited = await session.next_exit()
            assert (exited.slot, exited.status) == ("late", -signal.SIGKILL)

    play(scenario())


def test_what_cannot_be_started_is_refused_in_a_sentence(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            cases: list[tuple[str, dict[str, Any]]] = [
                ("bad_cwd", {"cwd": str(directory / "nowhere")}),
                ("malformed", {"num_threads": 0}),
                ("malformed", {"env": {"A=B": "c"}}),
            ]
            for code, options in cases:
                with pytest.raises(KeeperError) as refusal:
                    await session.start("worker", "script.py", **options)
                assert refusal.value.code == code
            (directory / "worker.log").mkdir()
            with pytest.raises(KeeperError, match="Is a directory"):
                await session.start("worker", "script.py")
            assert await session.client.list_processes() == []

    play(scenario())


def test_a_worker_with_an_environment_that_a_fork_cannot_have_is_execed(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script("import os, sys; print(os.environ['PYTHONHASHSEED'], hash('a'))")
            held = await session.start("worker", path, env={"PYTHONHASHSEED": "1"})
            assert not held.process.forked
            assert "PYTHONHASHSEED" in str(held.process.why_exec)
            assert (await session.next_exit()).status == 0
            plain = subprocess.run(
                [sys.executable, path], env=environment(PYTHONHASHSEED="1"), capture_output=True, check=True
            )
            assert session.log("worker").read_bytes() == plain.stdout

    play(scenario())


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()", "2 threads"),
        ("raise RuntimeError('out of order')", "out of order"),
    ],
    ids=["thread", "error"],
)
def test_a_module_that_makes_forking_unsafe_is_named_and_workers_are_execed(
    directory: Path, source: str, reason: str
) -> None:
    async def scenario() -> None:
        (directory / "modules").mkdir()
        (directory / "modules" / "culprit.py").write_text(source)
        env = environment(PYTHONPATH=str(directory / "modules"))
        async with keeper(directory, preload=("json", "culprit", "csv"), env=env) as session:
            ready = session.client.ready
            assert (ready.forks, ready.culprit) == (False, "culprit")
            assert "importing culprit" in str(ready.reason)
            assert reason in str(ready.reason)
            path = session.script("import sys; print(sys.argv[1:])")
            exited, output = await session.run("worker", path, "--", "-x", env=env)
            assert (exited.status, exited.forked, exited.why_exec) == (0, False, ready.reason)
            assert output == "['--', '-x']\n"

    play(scenario())


DEFAULT_BUFFER = 212_992
"""net.core.wmem_max of Linux, if nobody sets it."""


@pytest.mark.parametrize("way", [{}, FORCE_EXEC], ids=["fork", "exec"])
def test_ten_thousand_file_names_and_a_megabyte_of_environment_reach_a_worker(
    directory: Path, way: dict[str, str]
) -> None:
    names = [f"/data/set/part-{number:05}.parquet" for number in range(10_000)]
    large = {f"LARGE_{number}": "x" * 65_536 for number in range(16)}

    async def scenario() -> None:
        async with keeper(directory) as session:
            session.client.connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, DEFAULT_BUFFER)
            script = session.script(
                """
                import os, sys
                print(len(sys.argv), sys.argv[-1], sum(len(os.environ[f"LARGE_{n}"]) for n in range(16)))
                """
            )
            ended, said = await session.run("a", script, *names, env=large | way)
            assert (ended.status, ended.forked) == (0, not way)
            assert said.split() == ["10001", names[-1], str(1 << 20)]

    play(scenario())


def test_more_than_the_kernel_takes_is_refused_with_its_limit(directory: Path) -> None:
    names = [f"/data/set/part-{number:06}.parquet" for number in range(300_000)]

    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script("import sys; print(len(sys.argv))")
            ended, said = await session.run("a", script, *names)
            assert (ended.status, said.strip()) == (0, "300001"), "a fork has no such limit"
            with pytest.raises(KeeperError, match="a quarter of the stack limit"):
                await session.start("b", script, *names, env=FORCE_EXEC)
            with pytest.raises(KeeperError, match="16,777,216 are allowed"):
                await session.start("c", script, *names, *names)

    play(scenario())
