"""A real keeper serves the newest agent, also after the loss of its socket and after bad requests."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import resource
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.agent.actions import connect_keeper
from seamarkd.agent.actions.connect_keeper import start_keeper
from seamarkd.agent.actions.keeper_answers import KeeperError
from seamarkd.agent.rules.state import ProcessId
from support.keepers import (
    DEADLINE,
    Session,
    connection,
    environment,
    keeper,
    play,
    running,
)
from support.removal import remove_in_use
from support.standalone import until

pytestmark = pytest.mark.integration


def test_the_newest_epoch_has_the_keeper(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory, epoch=5) as fifth:
            async with connection(directory, 6) as sixth:
                async with asyncio.timeout(DEADLINE):
                    assert "epoch 6 has taken over the fork server" in await fifth.closed.get()
                with pytest.raises(KeeperError) as refusal:
                    await fifth.client.list_processes()
                assert refusal.value.code == "closed"
                with pytest.raises(KeeperError, match="epoch 5 is refused") as refusal:
                    await fifth.connect(5)
                assert refusal.value.code == "old_epoch"
                assert await sixth.client.list_processes() == []
            with pytest.raises(KeeperError, match="epoch 5 is refused"):
                await fifth.connect(5)

    play(scenario())


def test_a_keeper_that_is_not_ready_in_time_holds_up_nobody_even_if_it_cannot_be_killed(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It imports torch from a file system that hangs, and SIGKILL has no effect until that is back."""
    there: list[int] = []
    monkeypatch.setattr(subprocess.Popen, "kill", lambda process: there.append(process.pid))

    async def scenario() -> None:
        (directory / "hangs.py").write_text("import signal; signal.pause()")
        session = Session(directory)
        monkeypatch.setattr(connect_keeper, "READY_TIMEOUT", 0.5)
        with pytest.raises(KeeperError, match="was not ready after 0.5 s"):
            await session.spawn(preload=("hangs",), env=environment(PYTHONPATH=str(directory)))
        (pid,) = there
        assert running(pid)
        os.kill(pid, signal.SIGKILL)
        await until(lambda: not Path(f"/proc/{pid}").exists(), "it to be reaped")

    play(scenario())


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
def test_a_keeper_that_is_killed_while_it_imports_says_so_in_a_sentence(
    directory: Path, signum: signal.Signals
) -> None:
    (directory / "waits.py").write_text(
        "import os, pathlib, signal\n"
        "pathlib.Path('new').write_text(str(os.getpid()))\n"
        "os.rename('new', 'pid')\n"
        "signal.pause()\n"
    )

    async def scenario() -> None:
        env = environment(PYTHONPATH=str(directory))
        spawning = asyncio.create_task(Session(directory).spawn(preload=("waits",), env=env))
        await until((directory / "pid").exists, "it to import")
        os.kill(int((directory / "pid").read_text()), signum)
        with pytest.raises(KeeperError) as error:
            await spawning
        assert error.value.code == "killed"
        said = f"the fork server was killed by {signum.name} while it started; {directory}/keeper.log is empty"
        assert str(error.value) == said

    play(scenario())


def test_a_keeper_that_answers_no_hello_is_killed(directory: Path) -> None:
    async def scenario() -> None:
        session = Session(directory)
        await session.spawn()
        session.client.close()
        os.kill(session.client.ready.pid, signal.SIGSTOP)
        with pytest.raises(KeeperError, match="did not answer 'hello'") as error:
            await session.connect(2, timeout=0.2)
        assert error.value.code == "timeout"
        await until(lambda: not running(session.client.ready.pid), "the keeper to end")

    play(scenario())


def test_two_keepers_do_not_share_a_socket(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            with pytest.raises(KeeperError, match="another fork server answers"):
                await Session(directory).spawn()
            assert await session.client.list_processes() == []
            assert (directory / "keeper").stat().st_mode & 0o777 == 0o600

    play(scenario())


@pytest.mark.parametrize("gone", ["the socket", "the directory"])
def test_a_keeper_whose_socket_was_removed_listens_again_when_it_is_asked(directory: Path, gone: str) -> None:
    home = directory / "run"
    home.mkdir(mode=0o700)

    async def scenario() -> None:
        async with keeper(home) as session:
            path = session.script("import signal; print(1); signal.pause()")
            held = await session.start("worker", path)
            await session.printed("worker")
            if gone == "the socket":
                (home / "keeper").unlink()
            else:
                remove_in_use(home)
            ready = session.client.ready
            born = ProcessId(ready.pid, ready.start_time)
            later = Session(home)
            with pytest.raises(KeeperError, match="no fork server answers") as refusal:
                await later.connect(2)
            assert refusal.value.code == "closed"
            with pytest.raises(KeeperError):
                await later.connect(2, process=ProcessId(ready.pid, ready.start_time + 1))
            assert await session.client.list_processes(), "who is connected stays so"
            assert not (home / "keeper").exists(), "another process of that number isn't asked"
            await later.connect(2, process=born)
            assert home.stat().st_mode & 0o777 == 0o700
            assert (home / "keeper").stat().st_mode & 0o777 == 0o600
            assert [one.process.pid for one in await later.client.list_processes()] == [held.process.pid]
            assert later.client.ready.pid == ready.pid
            later.client.close()

    play(scenario())


def test_a_keeper_starts_although_the_directory_of_its_socket_was_removed(directory: Path) -> None:
    async def scenario() -> None:
        client = await start_keeper(
            sys.executable,
            str(directory / "removed" / "keeper"),
            job="job",
            env=environment(),
            cwd=str(directory),
            log=str(directory / "keeper.log"),
            epoch=1,
            on_exited=print,
            on_closed=print,
            preload=(),
        )
        try:
            assert (directory / "removed").stat().st_mode & 0o777 == 0o700
        finally:
            await client.stop(0)

    play(scenario())


def test_a_keeper_leaves_the_socket_of_another_alone(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            (directory / "keeper").unlink()
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as other:
                other.bind(str(directory / "keeper"))
                other.listen()
                inode = (directory / "keeper").stat().st_ino
                os.kill(session.client.ready.pid, signal.SIGHUP)
                log = directory / "keeper.log"
                await until(lambda: "another fork server answers" in log.read_text(), "a sentence of the keeper")
                assert (directory / "keeper").stat().st_ino == inode, "the other's socket was replaced"
            (directory / "keeper").unlink()
            ready = session.client.ready
            await session.connect(2, process=ProcessId(ready.pid, ready.start_time))

    play(scenario())


def test_an_ended_keeper_is_not_waited_for(directory: Path) -> None:
    async def scenario() -> None:
        session = Session(directory)
        await session.spawn()
        ready = session.client.ready
        os.kill(ready.pid, signal.SIGKILL)
        (directory / "keeper").unlink()
        async with asyncio.timeout(DEADLINE):
            with pytest.raises(KeeperError, match="no fork server answers"):
                await Session(directory).connect(2, process=ProcessId(ready.pid, ready.start_time), timeout=600.0)
        session.client.close()

    play(scenario())


def test_a_keeper_without_descriptors_serves_its_agent_and_hears_others_later(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            pid = session.client.ready.pid
            usual = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            used = {int(fd) for fd in os.listdir(f"/proc/{pid}/fd")}
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (min(set(range(len(used) + 1)) - used), usual[1]))
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as raw:
                raw.settimeout(DEADLINE)
                raw.connect(str(directory / "keeper"))
                raw.send(b'{"type": "hello", "id": 1, "epoch": 0}')
                log = directory / "keeper.log"
                await until(lambda: "raise the limit of open files" in log.read_text(), "the keeper to say so")
                assert await session.client.list_processes() == []
                resource.prlimit(pid, resource.RLIMIT_NOFILE, usual)
                assert json.loads(raw.recv(1 << 20))["code"] == "old_epoch"

    play(scenario())


def test_an_agent_that_asks_and_does_not_read_is_held_up_alone(directory: Path) -> None:
    """It is stopped, say; what it asks for meanwhile must not pile up here."""

    async def scenario() -> None:
        async with keeper(directory) as session:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as raw:
                raw.connect(str(directory / "keeper"))
                raw.setblocking(False)
                asked = 0
                while select.select([], [raw], [], 1.0)[1]:
                    asked += 1
                    assert asked < 100_000, "the kernel holds some thousands of so small packets"
                    raw.send(json.dumps({"type": "list", "id": asked}).encode())
                assert await session.client.list_processes() == []
                raw.settimeout(DEADLINE)
                assert [json.loads(raw.recv(1 << 20))["id"] for _ in range(asked)] == list(range(1, asked + 1))

    play(scenario())


def test_garbage_is_answered_and_does_no_harm(directory: Path) -> None:
    hello = {"type": "hello", "id": 1, "epoch": 9}
    start = {
        "type": "start",
        "slot": "s",
        "incarnation": "i",
        "kind": "worker",
        "argv": ["x.py"],
        "env": {},
        "cwd": "/",
        "log": "/dev/null",
        "num_threads": 1,
    }
    packets = [
        b"\xff\x00",
        b"{",
        b"[]",
        b"null",
        b"[" * 100_000,
        b"9" * 10_000,
        b'{"type":"list"}',
        b'{"type":"hello"}',
        json.dumps({**hello, "epoch": -1}).encode(),
        json.dumps({**hello, "epoch": True}).encode(),
        json.dumps({**hello, "epoch": 1 << 80}).encode(),
        json.dumps(hello).encode(),
        b'{"type":7}',
        b'{"type":"unheard of"}',
        *(
            json.dumps({**start, name: value}).encode()
            for name in start
            for value in (None, 0, True, "", "\0", "\ud800", [], [1], {"a": 1}, {"": "a"}, {"a": "\0"}, 1.5)
            if not (name == "env" and value == {}) and not (name in ("slot", "incarnation") and value == "s")
        ),
        json.dumps({**start, "kind": "store", "host": "localhost", "port": 0}).encode(),
        json.dumps({**start, "kind": "store", "host": "127.0.0.1", "port": 70_000}).encode(),
        b'{"type":"stop","grace":NaN}',
        b'{"type":"stop","grace":-1}',
        b'{"type":"stop","grace":"soon"}',
    ]
    noise = random.Random(3)
    packets += [noise.randbytes(noise.randint(1, 500)) for _ in range(200)]

    async def scenario() -> None:
        async with keeper(directory) as session:
            for packet in packets:
                with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as raw:
                    raw.settimeout(DEADLINE)
                    raw.connect(str(directory / "keeper"))
                    # As the agent, so that a request gets as far as its contents.
                    for sent, answer in ((json.dumps(hello).encode(), "ready"), (packet, None)):
                        raw.send(sent)
                        reply = json.loads(raw.recv(1 << 20))
                        if answer is None and packet != sent and json.dumps(hello).encode() != packet:
                            assert reply["type"] == "error", (packet, reply)
                            assert reply["error"]
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as raw:
                raw.connect(str(directory / "keeper"))
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
                with contextlib.suppress(OSError):  # where the kernel allows no packet of that size
                    raw.send(b" " * ((1 << 20) + 1))
                    assert json.loads(raw.recv(1 << 20))["code"] == "too_large"
                raw.send(b'{"type":"list"}')
                assert json.loads(raw.recv(1 << 20))["code"] == "hello_first"
            async with connection(directory, 10) as newer:
                assert await newer.client.list_processes() == []
            assert session.client.ready.pid == newer.client.ready.pid

    play(scenario())
