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


def reach(context: zmq.Context[Any], door: zmq.Socket[Any], address: str) -> zmq.Socket[Any]:
    client = context.socket(zmq.DEALER)
    client.connect(address)
    client.send(b"hello")
    assert door.poll(5_000), "nobody listens"
    assert door.recv_multipart()[1] == b"hello"
    return client


def test_it_listens_again_and_keeps_its_connections(context: zmq.Context[Any], tmp_path: Path) -> None:
    door = context.socket(zmq.ROUTER)
    address = f"ipc://{tmp_path}/run/agent"
    (tmp_path / "run").mkdir()
    listener = Listener(door, address)
    first = reach(context, door, address)
    shutil.rmtree(tmp_path / "run")
    listener.restore()
    assert (tmp_path / "run").stat().st_mode & 0o777 == 0o700
    reach(context, door, address)
    first.send(b"still there")
    assert door.poll(5_000)
    assert door.recv_multipart()[1] == b"still there"


def test_a_file_that_is_there_is_left_alone(context: zmq.Context[Any], tmp_path: Path) -> None:
    listener = Listener(context.socket(zmq.ROUTER), f"ipc://{tmp_path}/agent")
    before = (tmp_path / "agent").stat()
    listener.restore()
    assert (tmp_path / "agent").stat().st_ino == before.st_ino


def test_what_cannot_be_made_again_is_said_once(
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


def test_a_port_needs_no_file(context: zmq.Context[Any]) -> None:
    Listener(context.socket(zmq.ROUTER), "tcp://127.0.0.1:*").restore()


def test_another_process_keeps_its_socket_and_a_file_its_content(context: zmq.Context[Any], tmp_path: Path) -> None:
    address = f"ipc://{tmp_path}/suite/coordinator"
    door = context.socket(zmq.ROUTER)
    Listener(door, address)
    with pytest.raises(zmq.ZMQError, match="Address already in use"):
        Listener(context.socket(zmq.ROUTER), address)
    reach(context, door, address)
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(StateError, match="notes is not a socket of Seamark"):
        Listener(context.socket(zmq.ROUTER), f"ipc://{tmp_path}/notes")
    assert (tmp_path / "notes").read_text() == "mine"


def test_only_its_user_can_connect(context: zmq.Context[Any], tmp_path: Path) -> None:
    usual = os.umask(0)
    try:
        Listener(context.socket(zmq.ROUTER), f"ipc://{tmp_path}/suite/coordinator")
        assert os.umask(0) == 0, "the process's own is as before"
    finally:
        os.umask(usual)
    assert (tmp_path / "suite").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "suite/coordinator").stat().st_mode & 0o077 == 0
