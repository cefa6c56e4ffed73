"""A real keeper, and a session with it as an agent has one."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import textwrap
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any

from seamarkd.agent.actions.connect_keeper import find_keeper, start_keeper
from seamarkd.agent.actions.keeper_answers import ProcessHandle, ProcessInfo
from seamarkd.agent.actions.keeper_client import KeeperClient
from support.standalone import until

DEADLINE = 20.0
CLIENT = Path(__file__).parents[2] / "client"
# Read when a program starts, so a worker that asks for it is exec'ed; without an effect on the scripts here.
FORCE_EXEC = {"PYTHONNOUSERSITE": "1"}


def environment(**more: str) -> dict[str, str]:
    return {
        name: value for name, value in os.environ.items() if not name.startswith(("SEAMARK_", "OMP_", "PYTHON"))
    } | {"PYTHONPATH": str(CLIENT), **more}


class Session:
    """One agent's connection, and what it hears."""

    client: KeeperClient

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.exits: asyncio.Queue[ProcessInfo] = asyncio.Queue()
        self.closed: asyncio.Queue[str] = asyncio.Queue()
        self._held: list[ProcessHandle] = []

    async def spawn(self, **options: Any) -> None:
        options = {"job": "job", "epoch": 1, "preload": (), "env": environment(), **options}
        self.client = await start_keeper(
            sys.executable,
            str(self.directory / "keeper"),
            cwd=str(self.directory),
            log=str(self.directory / "keeper.log"),
            on_exited=self.exits.put_nowait,
            on_closed=self.closed.put_nowait,
            **options,
        )

    async def connect(self, epoch: int, **options: Any) -> None:
        self.client = await find_keeper(
            str(self.directory / "keeper"),
            epoch=epoch,
            on_exited=self.exits.put_nowait,
            on_closed=self.closed.put_nowait,
            **options,
        )

    def script(self, source: str, name: str = "script.py") -> str:
        path = self.directory / name
        path.write_text(textwrap.dedent(source))
        return str(path)

    def log(self, slot: str) -> Path:
        return self.directory / f"{slot}.log"

    async def start(
        self,
        slot: str,
        *argv: str,
        incarnation: str = "first",
        env: dict[str, str] | None = None,
        held: bool = False,
        **options: Any,
    ) -> ProcessHandle:
        """Start a worker, and let it run unless it is to be ``held``."""
        options = {"num_threads": 1, "cwd": str(self.directory), **options}
        log = str(self.log(slot))
        # An agent of its own: a keeper ends what other workers of the same agent and slot left.
        env = environment(SEAMARK_ADDRESS=f"ipc://{self.directory}/agent") | (env or {})
        handle = await self.client.start_worker(slot, incarnation, argv, env=env, log=log, **options)
        self._held.append(handle)
        if not held:
            # The keeper answers a release before it carries it out, and the second one after the first was carried out.
            await self.client.release(slot, incarnation)
            await self.client.release(slot, incarnation)
        return handle

    async def start_store(self, incarnation: str, host: str = "127.0.0.1", port: int = 0) -> ProcessHandle:
        held = await self.client.start_store(
            incarnation, host=host, port=port, env=environment(), log=str(self.log("store"))
        )
        self._held.append(held)
        return held

    async def next_exit(self) -> ProcessInfo:
        async with asyncio.timeout(DEADLINE):
            return await self.exits.get()

    async def run(self, slot: str, *argv: str, **options: Any) -> tuple[ProcessInfo, str]:
        """Start a worker, wait for its end, and have the keeper forget it: its exit and what it printed."""
        await self.start(slot, *argv, **options)
        exited = await self.next_exit()
        # A failure is reported before the destructors run.
        await until(lambda: not running(exited.pid), "the worker's end")
        await self.client.acknowledge(exited.slot, exited.incarnation)
        return exited, self.log(slot).read_text()

    async def printed(self, slot: str, lines: int = 1) -> list[str]:
        """What a worker has printed, as soon as that is so many lines."""

        def complete() -> bool:
            return self.log(slot).exists() and self.log(slot).read_text().count("\n") >= lines

        await until(complete, f"{slot} to print {lines} lines")
        return self.log(slot).read_text().splitlines()

    async def family(self, slot: str) -> list[int]:
        """The process ids that FAMILY printed, parent first; its members print in any order."""
        return [int(line.split()[1]) for line in sorted(await self.printed(slot, 3))]

    async def spare(self) -> int:
        """The process id of the one that is forked ahead of need, as soon as there is one."""
        children = Path(f"/proc/{self.client.ready.pid}/task/{self.client.ready.pid}/children")

        def spares() -> list[int]:
            return [int(pid) for pid in children.read_text().split() if command(int(pid)) == ["seamark-spare"]]

        await until(lambda: bool(spares()), "a worker forked ahead of need")
        return spares()[0]

    def release(self) -> None:
        for held in self._held:
            held.close()
        self._held.clear()


def running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


def command(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")
    except (FileNotFoundError, ProcessLookupError):
        return []


@contextlib.asynccontextmanager
async def keeper(directory: Path, **options: Any) -> AsyncIterator[Session]:
    session = Session(directory)
    await session.spawn(**options)
    try:
        yield session
    finally:
        session.release()
        if running(session.client.ready.pid):
            session.client.close()
            last = Session(directory)
            await last.connect(epoch=1 << 40)
            await last.client.stop(0)
        session.client.close()
    assert not running(session.client.ready.pid)
    assert not (directory / "keeper").exists()


def play(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(scenario, 2 * DEADLINE))


@contextlib.asynccontextmanager
async def connection(directory: Path, epoch: int) -> AsyncIterator[Session]:
    session = Session(directory)
    await session.connect(epoch)
    try:
        yield session
    finally:
        session.release()
        session.client.close()
