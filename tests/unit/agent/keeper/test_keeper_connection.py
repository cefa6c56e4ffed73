"""The keeper's packets to an agent, and the socket where it listens."""

from __future__ import annotations

import json
import os
import resource
import select
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from seamarkd.agent.keeper.base.requests import MAX_PACKET_BYTES
from seamarkd.agent.keeper.server.connection import CannotListenError, Connection, leads_here, listen, listen_again

PACKET = {"type": "known", "filling": "x" * 100_000}


@pytest.fixture
def pair() -> Iterator[tuple[Connection, socket.socket]]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    theirs.settimeout(10.0)
    connection = Connection(ours)
    yield connection, theirs
    connection.close()
    theirs.close()


def test_no_request_is_read_while_the_agent_does_not_read_its_answers(pair: tuple[Connection, socket.socket]) -> None:
    connection, peer = pair
    assert connection.events == select.POLLIN
    sent = 0
    while not connection.backlog:
        connection.send(PACKET | {"id": sent})
        sent += 1
        assert sent < 1000, "the kernel takes a few megabytes"
    assert connection.events == select.POLLOUT
    received = []
    while len(received) < sent:
        received.append(json.loads(peer.recv(MAX_PACKET_BYTES))["id"])
        connection.flush()
    assert received == list(range(sent)), "all packets arrive, in order"
    assert connection.events == select.POLLIN


def test_the_backlog_is_dropped_when_the_agent_is_gone(pair: tuple[Connection, socket.socket]) -> None:
    connection, peer = pair
    before = len(os.listdir("/proc/self/fd"))
    with open("/dev/null") as file:
        while not connection.backlog:
            connection.send(PACKET, [file.fileno()])
    assert len(os.listdir("/proc/self/fd")) > before, "the packet that waits has a descriptor of its own"
    peer.close()
    connection.flush()
    assert not connection.backlog
    assert len(os.listdir("/proc/self/fd")) == before - 1, "the peer's"


def test_a_packet_whose_descriptors_cannot_be_duplicated_leaves_none_open(
    pair: tuple[Connection, socket.socket],
) -> None:
    connection, _ = pair
    usual = resource.getrlimit(resource.RLIMIT_NOFILE)
    with open("/dev/null") as file:
        free = os.dup(file.fileno())
        os.close(free)
        try:
            # Room for one more, of two.
            resource.setrlimit(resource.RLIMIT_NOFILE, (free + 1, usual[1]))
            for _ in range(3):
                with pytest.raises(OSError, match="Too many open files"):
                    connection.send({"type": "started"}, [file.fileno(), file.fileno()])
            os.close(os.dup(file.fileno()))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, usual)
    assert not connection.backlog


# --- the listening socket ------------------------------------------------------------------------------------


@pytest.fixture
def directory() -> Iterator[Path]:
    # Not tmp_path: the path of a unix socket ends at 107 bytes.
    with tempfile.TemporaryDirectory(prefix="listening-") as path:
        yield Path(path)


def test_a_socket_path_is_in_use_only_while_its_keeper_listens(directory: Path) -> None:
    path = str(directory / "keeper")
    assert not leads_here(path)
    with listen(path):
        assert leads_here(path)
        with pytest.raises(CannotListenError, match="another fork server answers on"):
            listen(path)
        assert leads_here(path)
    assert not leads_here(path), "its keeper has ended"
    with listen(path):
        assert leads_here(path)


def test_a_removed_directory_is_created_again_for_this_user_alone(directory: Path) -> None:
    with listen_again(str(directory / "a" / "b" / "keeper")) as sock:
        assert leads_here(sock.getsockname())
    assert [path.stat().st_mode & 0o777 for path in (directory / "a", directory / "a" / "b")] == [0o700] * 2


def test_a_directory_that_cannot_be_created_or_trusted_is_named(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (directory / "file").touch()
    with pytest.raises(CannotListenError, match=r"can't create .*/file/run again: Not a directory"):
        listen_again(str(directory / "file" / "run" / "keeper"))
    user = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: user + 1)
    with pytest.raises(CannotListenError, match=f"its directory belongs to user {user}"):
        listen_again(str(directory / "keeper"))
    assert not (directory / "keeper").exists()
