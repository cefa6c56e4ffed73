"""A real keeper reports how each of its workers has ended."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from seamarkd.agent.actions.keeper_answers import KeeperError
from support.keepers import (
    FORCE_EXEC,
    connection,
    keeper,
    play,
    running,
)
from support.standalone import until

pytestmark = pytest.mark.integration


ENDINGS = {
    "pass": 0,
    "import sys; sys.exit(3)": 3,
    "import sys; sys.exit('x')": 1,
    "raise ValueError": 1,
    "def broken(:": 1,
    "import atexit, os; atexit.register(os._exit, 9)": 9,
    "raise KeyboardInterrupt": -signal.SIGINT,
    "import os, signal; os.kill(os.getpid(), signal.SIGKILL)": -signal.SIGKILL,
    "import os, signal; os.kill(os.getpid(), signal.SIGTERM)": -signal.SIGTERM,
    "import os, signal; os.kill(os.getpid(), signal.SIGSEGV)": -signal.SIGSEGV,
    "import os; os.abort()": -signal.SIGABRT,
}


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_exit_statuses_are_those_of_plain_python(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            # Starting an interpreter takes its time, so not every case is tried that way.
            endings = dict(list(ENDINGS.items())[:: 2 if env else 1])
            for number, source in enumerate(endings):
                path = session.script(source, f"ending{number}.py")
                held = await session.start(f"slot{number}", path, env=env)
                assert held.process.forked is (not env)
            await session.start("missing", "missing.py", env=env)
            seen = {}
            while len(seen) <= len(endings):
                exited = await session.next_exit()
                seen[exited.slot] = exited.status
            wanted = {f"slot{number}": status for number, status in enumerate(endings.values())}
            assert seen == wanted | {"missing": 2}
            assert "can't open file" in session.log("missing").read_text()

    play(scenario())


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_a_held_worker_runs_once_it_is_released(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script("print('runs', flush=True)")
            await session.start("held", script, env=env, held=True)
            await session.run("other", script, env=env)
            assert session.log("held").read_text() == ""
            await session.client.release("held", "first")
            await session.client.release("held", "first")
            assert (await session.next_exit()).status == 0
            assert session.log("held").read_text() == "runs\n"

    play(scenario())


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_a_held_worker_ends_with_its_keeper_and_a_released_one_does_not(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script("import time; print('runs', flush=True); time.sleep(60)")
            held = await session.start("held", script, env=env, held=True)
            released = await session.start("released", script, env=env, held=True)
            await session.client.release("released", "first")
            await session.printed("released")
            os.kill(session.client.ready.pid, signal.SIGKILL)
            await until(lambda: not running(held.process.pid), "the end of the one that nobody wrote down")
            assert "runs" not in session.log("held").read_text()
            assert running(released.process.pid)
            os.kill(released.process.pid, signal.SIGKILL)
            (directory / "keeper").unlink()
            # It closes its end of the gate before it is gone.
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")

    play(scenario())


def test_a_worker_that_was_forked_ahead_and_killed_is_missed_by_nobody(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script("print('runs')")
            await session.run("worker", script)
            os.kill(await session.spare(), signal.SIGKILL)
            exited, output = await session.run("worker", script, incarnation="second")
            assert (exited.status, exited.forked, output) == (0, True, "runs\n" * 2)
            last = await session.spare()
            os.kill(session.client.ready.pid, signal.SIGKILL)
            await until(lambda: not running(last), "the end of the one that nobody can ask for any more")
            (directory / "keeper").unlink()
            await until(lambda: not running(session.client.ready.pid), "the keeper to end")

    play(scenario())


def test_an_agent_that_comes_back_hears_of_exits_until_it_acknowledges_them(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as first:
            path = first.script("import sys; sys.stdin.read(); sys.exit(int(sys.argv[1]))")
            waiting = first.script("import signal; signal.pause()", "waiting.py")
            await first.start("short", path, "7")
            alive = await first.start("long", waiting)
            early = await first.next_exit()
            first.client.close()
            async with connection(directory, 2) as second:
                again = await second.next_exit()
                assert again == early
                assert (again.slot, again.status, again.core) == ("short", 7, False)
                await second.client.acknowledge("short", "first")
                os.kill(alive.process.pid, signal.SIGKILL)
                assert (await second.next_exit()).status == -signal.SIGKILL
            async with connection(directory, 3) as third:
                assert (await third.next_exit()).slot == "long"
                await third.client.acknowledge("long", "first")
                assert await third.client.list_processes() == []
                with pytest.raises(KeeperError, match="is known here") as refusal:
                    await third.client.acknowledge("long", "first")
                assert refusal.value.code == "unknown_process"
            async with connection(directory, 4) as fourth:
                assert await fourth.client.list_processes() == []
                assert fourth.exits.empty()

    play(scenario())


def test_a_worker_that_ends_while_no_agent_lives_is_reported_with_its_status(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as first:
            path = first.script("import os, sys\nwhile not os.path.exists('go'): pass\nsys.exit(5)")
            held = await first.start("worker", path)
            first.client.close()
            (directory / "go").touch()
            await until(lambda: not running(held.process.pid), "the worker to end")
            async with connection(directory, 2) as second:
                exited = await second.next_exit()
                assert (exited.pid, exited.start_time) == (held.process.pid, held.process.start_time)
                assert (exited.status, exited.discarded) == (5, False)

    play(scenario())


def test_a_worker_that_was_dropped_is_told_from_others_also_when_its_page_is_gone(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as first:
            text = (
                "from seamark._worker.activity.canaries import worker_page\nworker_page('').discarded = True\nexit(1)"
            )
            held = await first.start("worker", first.script(text))
            exited = await first.next_exit()
            assert (exited.pid, exited.discarded) == (held.process.pid, True)
            async with connection(directory, 2) as second:
                (known,) = await second.client.list_processes()
                assert (known.process.status, known.process.discarded, known.page) == (1, True, -1)

    play(scenario())
