"""How a keeper gets the job's memory, and which processes it gives it to."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from seamark._base.environment import MEMORY_FD
from support.keepers import FORCE_EXEC, environment, keeper, play, running
from support.standalone import until

pytestmark = pytest.mark.integration

APPENDS = """
import os, signal
fd = int(os.environ["SEAMARK_MEMORY_FD"])
size = os.fstat(fd).st_size
os.pwrite(fd, b"x", size)
print(size, flush=True)
signal.pause()
"""

STARTS_PROGRAMS = """
import os, sys

def has_it():
    path = f"/proc/self/fd/{os.environ['SEAMARK_MEMORY_FD']}"
    return os.path.exists(path) and os.readlink(path).startswith("/memfd:seamark-memory")

print(sys.argv[1], has_it(), flush=True)
if sys.argv[1] == "worker":
    try:
        os.execv("/no/such/program", ["program"])
    except FileNotFoundError:
        os.system(f"{sys.executable} {__file__} shell")
    os.spawnv(os.P_WAIT, sys.executable, [sys.executable, __file__, "fork and exec"])
    os.execl(sys.executable, sys.executable, __file__, "itself")
"""

REFUSES = """
import errno, fcntl, os

def refuse(fd, command, *more, usual=fcntl.fcntl):
    if os.readlink(f"/proc/self/fd/{fd}").startswith("/memfd:seamark-memory"):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    return usual(fd, command, *more)

fcntl.fcntl = refuse
"""


def test_forked_spare_and_execed_workers_get_the_same_file(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script(APPENDS)
            await session.start("forked", script, env={MEMORY_FD: "1"})
            assert await session.printed("forked") == ["0"]
            spare = await session.spare()
            assert (await session.start("spare", script)).process.pid == spare
            assert await session.printed("spare") == ["1"]
            await session.start("execed", script, env=FORCE_EXEC)
            assert await session.printed("execed") == ["2"]

    play(scenario())


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_a_worker_that_executes_itself_keeps_it_and_programs_that_it_starts_get_none(
    directory: Path, env: dict[str, str]
) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            _, output = await session.run("worker", session.script(STARTS_PROGRAMS), "worker", env=env)
            assert output.splitlines() == ["worker True", "shell False", "fork and exec False", "itself True"]

    play(scenario())


def test_the_next_keeper_finds_it_in_a_worker_if_the_agent_has_none(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = session.script(APPENDS)
            orphan = await session.start("orphan", script)
            try:
                assert await session.printed("orphan") == ["0"]
                os.kill(session.client.ready.pid, signal.SIGKILL)
                await until(lambda: not running(session.client.ready.pid), "the keeper's end")
                session.client.close()
                await session.spawn()
                await session.start("next", script)
                assert await session.printed("next") == ["1"]
            finally:
                os.kill(orphan.process.pid, signal.SIGKILL)

    play(scenario())


def test_workers_run_without_it_if_it_cannot_be_created(directory: Path) -> None:
    async def scenario() -> None:
        (directory / "sitecustomize.py").write_text(REFUSES)
        async with keeper(directory, env=environment(PYTHONPATH=str(directory))) as session:
            script = session.script(f"import os; print(os.environ.get({MEMORY_FD!r}))")
            exited, output = await session.run("worker", script, env={MEMORY_FD: "1"})
            assert (exited.status, output) == (0, "None\n")
            assert "so workers get none: Too many open files" in (directory / "keeper.log").read_text()

    play(scenario())
