"""An agent that has lost its files finds its workers, what they started, and its keepers."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from seamarkd.agent.actions.connect_keeper import start_keeper
from seamarkd.agent.host import leftovers
from seamarkd.agent.host.processes import end_processes
from seamarkd.agent.rules.state import ProcessId
from support.keepers import FORCE_EXEC, Session, play, running, until
from support.keepers import environment as plain_environment
from support.removal import remove_in_use

pytestmark = pytest.mark.integration

# Starts one process that has its page, and one that has nothing of it.
SCRIPT = """
import os, signal, subprocess
forked = os.fork()
if forked == 0:
    os.setsid()
    signal.pause()
apart = subprocess.Popen(["sleep", "600"], env={}, start_new_session=True)
print(forked, apart.pid, flush=True)
signal.pause()
"""


@pytest.mark.parametrize("more", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_all_processes_are_found_without_any_file(directory: Path, more: dict[str, str]) -> None:
    door = f"ipc://{directory}/agent"
    run = directory / "run"
    run.mkdir(mode=0o700)

    def environment(rank: int) -> dict[str, str]:
        return {"SEAMARK_ADDRESS": door, "SEAMARK_JOB": "job", "SEAMARK_MEMBER": f"job/{rank}", **more}

    async def scenario() -> None:
        session = Session(directory)
        session.client = await start_keeper(
            sys.executable,
            str(run / "keeper-1"),
            job="job",
            env=plain_environment(),
            cwd=str(directory),
            log=str(directory / "keeper.log"),
            epoch=1,
            on_exited=session.exits.put_nowait,
            on_closed=session.closed.put_nowait,
            preload=(),
        )
        script = session.script(SCRIPT)
        started = [await session.start(f"{rank}", script, env=environment(rank)) for rank in range(2)]
        # One that its agent never let go.
        await session.start("2", script, env=environment(2), held=True)
        family = [[int(pid) for pid in (await session.printed(f"{rank}"))[0].split()] for rank in range(2)]
        ready = session.client.ready
        remove_in_use(run)

        assert leftovers.keepers(run) == [
            leftovers.LivingKeeper("job", str(run / "keeper-1"), ProcessId(ready.pid, ready.start_time))
        ]
        assert leftovers.workers(door + "2") == []
        found = leftovers.workers(door)
        assert [(one.job, one.member, one.incarnation) for one in found] == [
            ("job", f"job/{rank}", "first") for rank in range(3)
        ]
        assert [one.process for one in found[:2]] == [held.process.id for held in started]
        assert [sorted(other.pid for other in one.children) for one in found] == [*map(sorted, family), []]

        # Without its keeper, and without the worker itself.
        assert end_processes([one.process for one in leftovers.keepers(run)], 10.0) == []
        os.kill(started[0].process.pid, signal.SIGKILL)
        await until(lambda: not running(started[0].process.pid), "the worker to end")
        session.client.close()
        session.release()
        await until(lambda: len(leftovers.workers(door)) == 2, "the one that was held to end")
        found = leftovers.workers(door)
        assert [one.process.pid for one in found] == [0, started[1].process.pid]
        assert [sorted(other.pid for other in one.children) for one in found] == [*map(sorted, family)]

        everybody = [born for one in found for born in (one.process, *one.children) if born.pid]
        assert await asyncio.to_thread(end_processes, everybody, 10.0) == []
        assert leftovers.workers(door) == []
        assert not any(running(pid) for pids in family for pid in pids)

    play(scenario())
