"""A real keeper signals and stops its workers, and leaves no process behind."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import signal
import time
from pathlib import Path

import pytest

from seamark._base.system_calls import pidfd_send_signal
from seamarkd.agent.actions import keeper_client
from seamarkd.agent.actions.keeper_answers import KeeperError
from support.descriptors import full_table
from support.keepers import (
    DEADLINE,
    Session,
    keeper,
    play,
    running,
)
from support.standalone import until

pytestmark = pytest.mark.integration


# Prints its own pid and those of a child in its process group and of a grandchild that left it by a session of its
# own; with "stubborn" all of them ignore SIGTERM.
FAMILY = """
    import os, signal, sys, time
    if "stubborn" in sys.argv:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print(0, os.getpid())
    if os.fork() == 0:
        print(1, os.getpid())
        signal.pause()
    if os.fork() == 0:
        os.setsid()
        if os.fork() == 0:
            print(2, os.getpid())
            signal.pause()
        os._exit(0)
    if "leave" in sys.argv:
        os._exit(0)
    while True:
        signal.pause()
"""


def test_a_signal_reaches_one_process_or_its_group_and_nobody_unknown(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(FAMILY)
            await session.start("worker", path)
            parent, child, grandchild = await session.family("worker")
            with pytest.raises(KeeperError) as refusal:
                await session.client.signal("worker", "another", signal.SIGKILL)
            assert refusal.value.code == "unknown_process"
            with pytest.raises(KeeperError):
                await session.client.signal("worker", "first", 4711)
            assert await session.client.signal("worker", "first", signal.SIGKILL, group=False)
            assert (await session.next_exit()).status == -signal.SIGKILL
            assert running(child)
            # Its group can still be reached, but the process itself is no more.
            assert not await session.client.signal("worker", "first", signal.SIGKILL, group=False)
            assert await session.client.signal("worker", "first", signal.SIGKILL)
            await until(lambda: not running(child), "the child to end")
            assert not await session.client.signal("worker", "first", signal.SIGKILL)
            assert running(grandchild)
            assert not running(parent)

    play(scenario())


@pytest.mark.parametrize("manner", ["obedient", "stubborn"])
def test_a_stop_leaves_nothing_behind(directory: Path, manner: str) -> None:
    async def scenario() -> None:
        # Who obeys is not waited for: his time may be long.
        grace = DEADLINE if manner == "obedient" else 0.5
        async with keeper(directory) as session:
            path = session.script(FAMILY)
            await session.start("stays", path, manner)
            await session.start("leaves", path, manner, "leave")
            pids = [pid for slot in ("stays", "leaves") for pid in await session.family(slot)]
            # Its children may print before it has exited, and then the stop would end it.
            left = await session.next_exit()
            assert (left.slot, left.status) == ("leaves", 0)
            os.kill(pids[0], signal.SIGSTOP)
            began = time.monotonic()
            assert await session.client.stop(grace) == []
            took = time.monotonic() - began
            assert not any(map(running, pids))
            assert took < grace if manner == "obedient" else grace <= took < grace + 2
            statuses = {}
            while not session.exits.empty():
                exited = session.exits.get_nowait()
                statuses[exited.slot] = exited.status
            ended_by = signal.SIGTERM if manner == "obedient" else signal.SIGKILL
            assert statuses == {"stays": -ended_by}
            assert session.closed.empty()

    play(scenario())


def test_a_program_outlives_the_success_of_its_job_but_a_fork_does_not(directory: Path) -> None:
    source = """
        import os, signal, subprocess
        print(0, os.getpid())
        print(1, subprocess.Popen(["sleep", "600"]).pid)
        if os.fork() == 0:
            print(2, os.getpid())
            signal.pause()
    """

    async def scenario() -> None:
        async with keeper(directory) as session:
            await session.start("uploads", session.script(source))
            _, program, fork = await session.family("uploads")
            assert (await session.next_exit()).status == 0
            assert await session.client.stop(DEADLINE, succeeded=True) == []
            assert running(program)
            os.kill(program, signal.SIGKILL)
            assert not running(fork)

    play(scenario())


def test_two_that_stop_a_keeper_at_once_get_an_answer_or_an_error_each(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            both = await asyncio.gather(session.client.stop(0), session.client.stop(0), return_exceptions=True)
            assert all(one == [] or isinstance(one, KeeperError) for one in both), both
            # An error may come while the keeper is still ending.
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")
            with pytest.raises(KeeperError) as error:
                await session.client.stop(0)
            assert error.value.code == "closed"

    play(scenario())


def test_a_stop_that_is_not_final_ends_the_workers_and_what_they_left(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(FAMILY)
            await session.start("worker", path, "stubborn")
            pids = await session.family("worker")
            # It finds both when it goes on, however late this test is with the second.
            os.kill(session.client.ready.pid, signal.SIGSTOP)
            stopping = asyncio.create_task(session.client.stop(0.2, final=False))
            starting = asyncio.create_task(session.start("worker", path, incarnation="second"))
            await asyncio.sleep(0)
            os.kill(session.client.ready.pid, signal.SIGCONT)
            with pytest.raises(KeeperError) as refusal:
                await starting
            assert refusal.value.code == "stopping"
            assert await stopping == []
            assert not any(map(running, pids))
            exited, _ = await session.run("worker", session.script("pass"), incarnation="third")
            assert exited.status == -signal.SIGKILL
            assert (await session.next_exit()).status == 0

    play(scenario())


def test_without_linger_time_a_lost_agent_ends_everything(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory, linger=0.0) as session:
            held = await session.start("worker", session.script("import signal; signal.pause()"))
            session.client.close()
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")
            assert not running(held.process.pid)

    play(scenario())


def test_a_terminated_keeper_ends_its_workers_and_a_killed_one_does_not(directory: Path) -> None:
    async def scenario() -> None:
        script = "import signal; print(1); signal.pause()"
        async with keeper(directory) as session:
            held = await session.start("worker", session.script(script))
            os.kill(session.client.ready.pid, signal.SIGTERM)
            assert (await session.next_exit()).status == -signal.SIGTERM
            async with asyncio.timeout(DEADLINE):
                assert await session.closed.get() == "the fork server closed the connection"
            assert not running(held.process.pid)
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")
        killed = Session(directory)
        await killed.spawn()
        held = await killed.start("other", killed.script(script))
        os.kill(killed.client.ready.pid, signal.SIGKILL)
        async with asyncio.timeout(DEADLINE):
            await killed.closed.get()
        assert await killed.printed("other") == ["1"]
        assert running(held.process.pid)
        with pytest.raises(KeeperError) as refusal:
            await killed.client.list_processes()
        assert refusal.value.code == "closed"
        # The next keeper takes the dead one's socket path; the orphan is its agent's to end, by its pidfd.
        async with keeper(directory):
            pidfd_send_signal(held.pidfd, signal.SIGKILL)
            await until(lambda: not running(held.process.pid), "the orphan to end")
        killed.release()

    play(scenario())


def test_an_agent_without_descriptors_ends_a_keeper_and_its_workers(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            held = await session.start("worker", session.script("import signal; signal.pause()"))
            with full_table():
                assert await session.client.stop(DEADLINE) == []
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")
            assert not running(held.process.pid)

    play(scenario())


def test_a_keeper_without_descriptors_ends_its_workers_and_what_they_left(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            await session.start("worker", session.script(FAMILY), "stubborn", "leave")
            pids = await session.family("worker")
            with full_table(session.client.ready.pid):
                assert await session.client.stop(0.2) == []
            assert not any(map(running, pids))

    play(scenario())


def test_a_keeper_that_can_look_for_nobody_ends_its_workers(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print(1); signal.pause()"
            held = await session.start("worker", session.script(script))
            await session.printed("worker")
            pid = session.client.ready.pid
            # Not even for what it has kept back.
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (4, resource.prlimit(pid, resource.RLIMIT_NOFILE)[1]))
            assert await session.client.stop(0.5) == []
            assert not running(held.process.pid)
            assert (directory / "keeper.log").read_text().count("can't look for processes") == 1

    play(scenario())


def test_a_full_disk_keeps_no_keeper_from_ending_its_workers(directory: Path) -> None:
    """It says in its log that it was terminated, or would."""

    async def scenario() -> None:
        (directory / "keeper.log").symlink_to("/dev/full")
        async with keeper(directory) as session:
            held = await session.start("worker", session.script("import signal; signal.pause()"))
            os.kill(session.client.ready.pid, signal.SIGTERM)
            assert (await session.next_exit()).status == -signal.SIGTERM
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")
            assert not running(held.process.pid)
            assert not (directory / "keeper").exists(), "it ended in good order"

    play(scenario())


@pytest.mark.parametrize("full", [False, True])
def test_a_keeper_that_does_not_answer_to_its_end_is_killed(
    directory: Path, full: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was stopped, say; its workers are its agent's to end."""
    monkeypatch.setattr(keeper_client, "STOP_TIMEOUT", 0.2)

    async def scenario() -> None:
        session = Session(directory)
        await session.spawn()
        held = await session.start("worker", session.script("import signal; signal.pause()"))
        os.kill(session.client.ready.pid, signal.SIGSTOP)
        table = full_table() if full else contextlib.nullcontext()
        with table, pytest.raises(KeeperError, match="did not answer 'stop'") as refusal:
            await session.client.stop(0)
        assert refusal.value.code == "timeout"
        await until(lambda: not running(session.client.ready.pid), "the keeper to end")
        assert running(held.process.pid)
        pidfd_send_signal(held.pidfd, signal.SIGKILL)
        await until(lambda: not running(held.process.pid), "the worker to end")
        session.client.close()
        session.release()

    play(scenario())


def test_a_keeper_that_was_killed_a_moment_ago_cannot_be_asked_to_stop(directory: Path) -> None:
    """Before this end has heard of it."""

    async def scenario() -> None:
        session = Session(directory)
        await session.spawn()
        os.kill(session.client.ready.pid, signal.SIGKILL)
        os.waitpid(session.client.ready.pid, 0)
        with pytest.raises(KeeperError) as refusal:
            await session.client.stop(0)
        assert refusal.value.code == "closed"
        session.client.close()

    play(scenario())


# Like W&B's process, this logger has a session of its own, and writes at SIGTERM only if its parent is still there.
WITH_LOGGER = """
    import os, signal, subprocess, sys
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print(0, os.getpid())
    subprocess.Popen([sys.executable, "-m", "wandb", str(os.getpid())], cwd=sys.argv[1], start_new_session=True)
    signal.pause()
"""
LOGGER = """\
import os, pathlib, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
signal.signal(signal.SIGTERM, signal.SIG_DFL)
pathlib.Path("ready").touch()
signal.sigwait([signal.SIGTERM])
time.sleep(0.3)
if os.getppid() == int(sys.argv[1]):
    pathlib.Path("points").touch()
"""


def test_a_restart_without_grace_lets_a_logger_finish_before_its_worker_is_killed(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            (directory / "wandb.py").write_text(LOGGER)
            await session.start("worker", session.script(WITH_LOGGER), str(directory))
            await until((directory / "ready").exists, "the logger to start")
            assert await session.client.stop(0, final=False) == []
            assert (await session.next_exit()).status == -signal.SIGKILL
            assert (directory / "points").exists()

    play(scenario())
