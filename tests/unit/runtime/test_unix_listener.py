"""A daemon is reached again after somebody has removed the file of its socket."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from seamarkd.errors import StateError
from seamarkd.runtime.listener import Listener


@pytest.fixture
def context() -> Iterator[zmq.Context[Any]]:
    made: zmq.Context[Any] = zmq.Context()
    yield made
    made.destroy(linger=0)


def reach(context: zmq.Context[Any], server: zmq.Socket[Any], address: str) -> zmq.Socket[Any]:
    client = context.socket(zmq.DEALER)
    client.connect(address)
    client.send(b"hello")
    assert server.poll(5_000), "nobody listens"
    assert server.recv_multipart()[1] == b"hello"
    return client


def test_a_removed_socket_file_is_restored_and_connections_stay_open(context: zmq.Context[Any], tmp_path: Path) -> None:
    server = context.socket(zmq.ROUTER)
    address = f"ipc://{tmp_path}/run/agent"
    (tmp_path / "run").mkdir()
    listener = Listener(server, address)
    first = reach(context, server, address)
    shutil.rmtree(tmp_path / "run")
    listener.restore()
    assert (tmp_path / "run").stat().st_mode & 0o777 == 0o700
    reach(context, server, address)
    first.send(b"still there")
    assert server.poll(5_000)
    assert server.recv_multipart()[1] == b"still there"


def test_an_existing_socket_file_is_not_replaced(context: zmq.Context[Any], tmp_path: Path) -> None:
    listener = Listener(context.socket(zmq.ROUTER), f"ipc://{tmp_path}/agent")
    before = (tmp_path / "agent").stat()
    listener.restore()
    assert (tmp_path / "agent").stat().st_ino == before.st_ino


def test_a_socket_that_cannot_be_restored_is_logged_once_and_restored_later(
    context: zmq.Context[Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = tmp_path / "run"
    run.mkdir()
    listener = Listener(context.socket(zmq.ROUTER), f"ipc://{run}/agent")
    shutil.rmtree(run)
    run.write_text("a file of this name")
    listener.restore()
    listener.restore()
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    run.unlink()
    listener.restore()
    assert (run / "agent").is_socket()


def test_restore_leaves_a_tcp_listener_unchanged(context: zmq.Context[Any]) -> None:
    server = context.socket(zmq.ROUTER)
    listener = Listener(server, "tcp://127.0.0.1:*")
    address = server.getsockopt_string(zmq.LAST_ENDPOINT)
    listener.restore()
    assert server.getsockopt_string(zmq.LAST_ENDPOINT) == address, "it was bound to a second port"
    reach(context, server, address)


def test_binding_replaces_neither_a_live_socket_nor_a_regular_file(context: zmq.Context[Any], tmp_path: Path) -> None:
    address = f"ipc://{tmp_path}/suite/coordinator"
    server = context.socket(zmq.ROUTER)
    Listener(server, address)
    with pytest.raises(zmq.ZMQError, match="Address already in use"):
        Listener(context.socket(zmq.ROUTER), address)
    reach(context, server, address)
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(StateError, match="notes is not a socket of Seamark"):
        Listener(context.socket(zmq.ROUTER), f"ipc://{tmp_path}/notes")
    assert (tmp_path / "notes").read_text() == "mine"


def test_only_the_owner_can_connect_to_the_socket(context: zmq.Context[Any], tmp_path: Path) -> None:
    usual = os.umask(0)
    try:
        Listener(context.socket(zmq.ROUTER), f"ipc://{tmp_path}/suite/coordinator")
        assert os.umask(0) == 0, "the process's own is as before"
    finally:
        os.umask(usual)
    assert (tmp_path / "suite").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "suite/coordinator").stat().st_mode & 0o077 == 0
