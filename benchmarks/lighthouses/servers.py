"""Both lighthouses as people start them, each a process on ports of its own, at its default settings.

A server's start ends with its first answer: to a status request (Seamark), to a GET of its dashboard (torchft).
"""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import zmq

from harness.children import environment, last_words
from harness.peers import Peer
from harness.ports import free_port
from harness.processes import SystemFailed
from seamark._protocol.codec import encode
from seamark._protocol.messages import StatusRequest
from seamark._protocol.sockets import make_socket

START_DEADLINE = 60.0
STOP_DEADLINE = 5.0
LOOK_AGAIN = 0.002
READ_METRICS = 1.0
"""Seconds between two readings of the metrics; Prometheus reads them every 15 s or more."""


@dataclass(frozen=True)
class Server:
    """A lighthouse that serves. `seconds`: from its start to its first answer. `events` is empty for torchft."""

    pid: int
    address: str
    events: str
    seconds: float

    def cpu_seconds(self) -> float:
        """Processor time it has used so far, user and system."""
        times = psutil.Process(self.pid).cpu_times()
        return float(times.user + times.system)

    def memory(self) -> tuple[int, int]:
        """Its resident and its proportional memory, in bytes."""
        full = psutil.Process(self.pid).memory_full_info()
        return int(full.rss), int(full.pss)


@contextmanager
def seamark(directory: Path, *, metrics: bool = False) -> Iterator[Server]:
    """Seamark's lighthouse, over TCP, its state in a directory of its own.

    With `metrics`, it offers them, and they are read every `READ_METRICS` seconds.
    """
    port, events = free_port(), f"tcp://127.0.0.1:{free_port()}"
    address = f"tcp://127.0.0.1:{port}"
    command = str(Path(sys.executable).with_name("seamark-lighthouse"))
    home = directory / f"seamark-{port}"
    home.mkdir()
    env = environment(XDG_RUNTIME_DIR=str(home), XDG_STATE_HOME=str(home))
    arguments = [command, "--address", address, "--events", events]
    page = free_port() if metrics else 0
    if page:
        env["SEAMARK_LIGHTHOUSE_METRICS"] = str(page)
    with (
        _serving(arguments, env, home / "log", port, lambda: _says_status(address)) as (pid, seconds),
        _reading(page) if page else nullcontext(),
    ):
        yield Server(pid, address, events, seconds)


@contextmanager
def _reading(port: int) -> Iterator[None]:
    """Reads the metrics as Prometheus does, but more often."""
    ended, read = threading.Event(), [0]

    def read_on() -> None:
        while not ended.wait(READ_METRICS):
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5.0) as page:
                    read[0] += b"seamark_heartbeat_nodes" in page.read()
            except OSError:
                continue

    thread = threading.Thread(target=read_on)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
    if not read[0]:
        raise SystemFailed("the lighthouse offered no metrics")


@contextmanager
def torchft(directory: Path, peer: Peer, min_replicas: int) -> Iterator[Server]:
    """torchft's lighthouse; it has no default for `min_replicas`."""
    port = free_port()
    address = f"http://127.0.0.1:{port}"
    arguments = [peer.script("torchft_lighthouse"), "--min_replicas", str(min_replicas), "--bind", f"127.0.0.1:{port}"]
    env = environment()
    del env["PYTHONPATH"]
    with _serving(arguments, env, directory / f"torchft-{port}.log", port, lambda: _says_page(address)) as served:
        yield Server(served[0], address, "", served[1])


@contextmanager
def _serving(
    arguments: Sequence[str], env: dict[str, str], log: Path, port: int, answers: Callable[[], bool]
) -> Iterator[tuple[int, float]]:
    with log.open("wb") as output:
        began = time.monotonic()
        process = subprocess.Popen(
            arguments,
            env=env,
            cwd=log.parent,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        while not (_listens(port) and answers()):
            if process.poll() is not None:
                raise SystemFailed(f"{Path(arguments[0]).name} ended: {last_words(log)}")
            if time.monotonic() - began > START_DEADLINE:
                raise SystemFailed(f"{Path(arguments[0]).name} does not serve after {START_DEADLINE:g} s")
            time.sleep(LOOK_AGAIN)
        yield process.pid, time.monotonic() - began
        if process.poll() is not None:
            raise SystemFailed(f"{Path(arguments[0]).name} ended: {last_words(log)}")
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(STOP_DEADLINE)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1.0).close()
    except OSError:
        return False
    return True


def _says_status(address: str) -> bool:
    context: zmq.Context[Any] = zmq.Context()
    with context, make_socket(context, zmq.DEALER) as asking:
        asking.connect(address)
        asking.send_multipart(encode(StatusRequest(1)))
        return bool(asking.poll(1_000))


def _says_page(address: str) -> bool:
    try:
        with urllib.request.urlopen(address, timeout=1.0) as page:
            return bool(page.status == 200)
    except (urllib.error.URLError, OSError):
        return False
