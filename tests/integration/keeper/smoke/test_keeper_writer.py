"""When a keeper starts and ends the writer of the last save, for which a small module stands in."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from seamarkd.agent.actions import keeper_client
from support.keepers import Session, environment, keeper, play, running
from support.standalone import until

pytestmark = pytest.mark.integration

WRITER = """
import os, sys, time
assert b"save order" in os.pread(int(os.environ["SEAMARK_MEMORY_FD"]), 64, 4096)
with open("writer.log", "a", buffering=1) as log:
    print(os.getpid(), file=log)
    sys.stdin.read()
    time.sleep(float(os.environ["PAUSE"]))
    print("saved", file=log)
"""
WORKER = """
import os, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
os.pwrite(int(os.environ["SEAMARK_MEMORY_FD"]), b"other".ljust(64, bytes(1)) * 64 + sys.argv[1].encode(), 0)
print(os.getpid())
signal.pause()
"""


@contextlib.asynccontextmanager
async def job(
    home: Path, *, area: str = "a/save order 0", pause: str = "0", timeout: str = "", linger: float | None = None
) -> AsyncIterator[tuple[Session, int]]:
    """A keeper, and the process id of its worker, which ignores SIGTERM."""
    (package := home / "seamark" / "_storage").mkdir(parents=True)
    (package.parent / "__init__.py").touch()
    (package / "last_save.py").write_text(WRITER)
    env = environment(PYTHONPATH=str(home), SEAMARK_SAVE_TIMEOUT=timeout)
    async with keeper(home, env=env, linger=linger) as session:
        await session.start("a", session.script(WORKER), area, env=env | {"PAUSE": pause})
        yield session, int((await session.printed("a"))[0])


@pytest.mark.parametrize("end", ["order", "drain", "SIGTERM", "linger"])
def test_the_writer_begins_while_workers_live_and_the_keeper_ends_after_it(tmp_path: Path, end: str) -> None:
    async def scenario() -> None:
        async with job(tmp_path, linger=0 if end == "linger" else None) as (session, worker):
            client = session.client
            stop = asyncio.ensure_future(client.stop(20) if end == "order" else asyncio.sleep(0))
            if end == "drain":
                await client.tell_writer(grace=20)
            elif end == "SIGTERM":
                os.kill(client.ready.pid, signal.SIGTERM)
            elif end == "linger":
                client.close()
            (writer,) = await session.printed("writer")
            os.kill(int(writer), signal.SIGTERM)
            os.kill(worker, signal.SIGKILL)
            if end == "drain":
                assert await client.stop(0, final=False) == await client.stop(0) == []
            await stop
            await until(lambda: not running(client.ready.pid), "the keeper's end")
            assert (await session.printed("writer"), client.unsaved) == ([writer, "saved"], "")

    play(scenario())


@pytest.mark.parametrize(("area", "save"), [("a/slot 0", True), ("a/save order 0", False)])
def test_no_writer_starts_if_none_is_needed(tmp_path: Path, area: str, save: bool) -> None:
    async def scenario() -> None:
        async with job(tmp_path, area=area) as (session, _):
            await session.client.stop(0, save=save)
            assert (session.log("writer").exists(), session.client.unsaved) == (False, "")

    play(scenario())


@pytest.mark.parametrize(("end", "why"), [("timeout", "within 0.2 s"), ("kill", "by signal 9"), ("skip", "")])
def test_a_writer_that_hangs_does_not_hold_the_job(tmp_path: Path, end: str, why: str) -> None:
    async def scenario() -> None:
        async with job(tmp_path, pause="100", timeout="0.2" if end == "timeout" else "100") as (session, worker):
            stop = asyncio.ensure_future(session.client.stop(20))
            writer = int((await session.printed("writer"))[0])
            if end == "kill":
                os.kill(writer, signal.SIGKILL)
            elif end == "skip":
                await session.client.tell_writer(skip=True)
            os.kill(worker, signal.SIGKILL)
            assert await stop == []
            assert not running(writer)
            assert why in session.client.unsaved if why else not session.client.unsaved

    play(scenario())


def test_the_writer_of_a_wait_ends_with_the_wait_or_becomes_the_last_one(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with job(tmp_path) as (session, _):
            await session.client.tell_writer(waiting=True)
            (first,) = await session.printed("writer")
            await session.client.tell_writer(waiting=False)
            await until(lambda: not running(int(first)), "the first writer's end")
            await session.client.tell_writer(waiting=True)
            assert await session.client.stop(0, final=False) == await session.client.stop(0) == []
            assert ((await session.printed("writer"))[2:], session.client.unsaved) == (["saved"], "")

    play(scenario())


def test_the_writer_of_a_drain_ends_if_the_job_goes_on(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with job(tmp_path) as (session, _):
            await session.client.tell_writer(grace=20)
            (first,) = await session.printed("writer")
            await session.start("b", session.script("", "empty.py"), env={"PYTHONPATH": str(tmp_path), "PAUSE": "0"})
            await until(lambda: not running(int(first)), "the first writer's end")
            await session.client.stop(0)
            assert (await session.printed("writer"))[2:] == ["saved"]

    play(scenario())


WRITES = "open(os.devnull, 'wb').write(bytes(2 << 20))"
CHILD_WRITES = f"""reader, writer = os.pipe()
    if not os.fork():
        {WRITES}
        os.write(writer, b".")
        time.sleep(100)
    os.read(reader, 1)"""


@pytest.mark.parametrize("code", [WRITES, CHILD_WRITES], ids=["itself", "its transfer process"])
def test_a_writer_that_makes_progress_gets_its_time_again(tmp_path: Path, code: str) -> None:
    async def scenario() -> None:
        async with job(tmp_path, pause="100", timeout="0.2") as (session, worker):
            writes = f"    {code}\n    print(os.getpid()"
            (tmp_path / "seamark/_storage/last_save.py").write_text(WRITER.replace("    print(os.getpid()", writes))
            stop = asyncio.ensure_future(session.client.stop(20))
            await session.printed("writer")
            os.kill(worker, signal.SIGKILL)
            await stop
            assert "within 0.4 s" in session.client.unsaved

    play(scenario())


SLOW_WRITER = f"""
import os, sys, time
with open("writer.log", "a", buffering=1) as log:
    print(os.getpid(), file=log)
    while not os.path.exists("stalls"):
        {WRITES}
        print("wrote", file=log)
        time.sleep(0.02)
time.sleep(100)
"""


@pytest.mark.parametrize("end", ["limit", "stall", "no agent"])
def test_a_writer_without_a_limit_runs_while_it_makes_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(keeper_client, "STOP_TIMEOUT", 0.0)

    async def scenario() -> None:
        async with job(tmp_path, timeout="0.3") as (session, _):
            (tmp_path / "seamark/_storage/last_save.py").write_text(SLOW_WRITER)
            await session.client.tell_writer(waiting=True)
            writer = int((await session.printed("writer"))[0])
            await session.client.tell_writer(unlimited=True)
            stop = asyncio.ensure_future(session.client.stop(0, save_timeout=4.5))
            await until(lambda: stop.done() or session.log("writer").read_text().count("wrote") > 250, "many periods")
            assert (stop.done(), running(writer)) == (False, True)
            if end == "limit":
                await session.client.tell_writer(unlimited=False)
            elif end == "stall":
                (tmp_path / "stalls").touch()
            else:
                stop.cancel()
                session.client.close()
            await until(lambda: not running(session.client.ready.pid), "the keeper's end")
            assert not running(writer)
            if end != "no agent":
                assert await stop == []
                assert "did not end within" in session.client.unsaved

    play(scenario())
