"""A keeper's copy of Seamark: its workers import from it, and a job runs also if it is removed or can't be made."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamark._protocol.releases import VERSION
from support.keepers import CLIENT, FORCE_EXEC, Session, keeper, play, running
from support.removal import remove_in_use
from support.standalone import until

pytestmark = pytest.mark.integration

WHERE = "import seamark._base.passwords; print(seamark._base.passwords.__file__)"


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "by exec"])
def test_a_copy_that_was_removed_is_there_again_for_the_next_worker(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory, code_directory=str(directory / "code")) as session:
            assert (session.client.ready.release, session.client.ready.not_copied) == (VERSION, "")
            remove_in_use(directory / "code")
            exited, printed = await session.run("worker", session.script(WHERE), env=env)
            assert (exited.status, printed) == (0, f"{directory}/code/copy/site-packages/seamark/_base/passwords.py\n")

    play(scenario())


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "by exec"])
def test_a_running_worker_still_imports_its_own_seamark_after_the_copy_was_removed(
    directory: Path, env: dict[str, str]
) -> None:
    script = f"""
import shutil, seamark
shutil.rmtree({str(directory / "code")!r})
from seamark._failures import backoff
print(backoff.__file__, len(backoff.__loader__.get_source(backoff.__name__)))
"""

    async def scenario() -> None:
        async with keeper(directory, code_directory=str(directory / "code")) as session:
            exited, printed = await session.run("worker", session.script(script), env=env)
            size = len((CLIENT / "seamark/_failures/backoff.py").read_text())
            assert printed == f"{directory}/code/copy/site-packages/seamark/_failures/backoff.py {size}\n"
            assert exited.status == 0
            assert not (directory / "code").exists(), "an import must not leave a part of a copy"

    play(scenario())


def test_the_keeper_of_a_killed_standalone_run_removes_the_copy(directory: Path) -> None:
    async def scenario() -> None:
        session = Session(directory)
        await session.spawn(code_directory=str(directory / "code"), linger=0.0)
        was_there = (directory / "code/copy").is_dir()
        session.client.close()
        await until(lambda: not running(session.client.ready.pid), "the keeper's end")
        assert (was_there, (directory / "code/copy").exists()) == (True, False)

    play(scenario())


def test_without_room_for_a_copy_workers_use_the_installation_and_the_agent_hears_why(directory: Path) -> None:
    (directory / "file").touch()

    async def scenario() -> None:
        async with keeper(directory, code_directory=str(directory / "file/code")) as session:
            assert "Not a directory" in session.client.ready.not_copied
            exited, printed = await session.run("worker", session.script(WHERE))
            assert (exited.status, printed) == (0, f"{CLIENT}/seamark/_base/passwords.py\n")

    play(scenario())
