"""Reports a rank's TCP connections, votes and checkpoints to ``harness/size_ranks.py``, which adds them up.

This module has no variables and writes no file, because snapshots would include both, and a resume restore them.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import time
from typing import Any, NamedTuple

from seamark._engine.snapshots import Snapshots
from seamark._storage.disk.disk_storage import DiskStorage

TCP_INFO = struct.Struct("128xQ")
"""The beginning of ``struct tcp_info``, up to ``tcpi_bytes_received``."""


class Connection(NamedTuple):
    """The peer's port of a TCP connection, and the bytes received on it."""

    port: int
    received: int


def connections() -> dict[int, Connection]:
    """This process's established TCP connections, by inode."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        # Most descriptors are no TCP connections, and another thread may close any.
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                found[os.fstat(int(name)).st_ino] = _connection(int(name))
    return found


def _connection(descriptor: int) -> Connection:
    borrowed = socket.socket(fileno=descriptor)
    try:
        (received,) = TCP_INFO.unpack(borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))
        return Connection(borrowed.getpeername()[1], received)
    finally:
        borrowed.detach()


def begin() -> None:
    """Reports the present connections as the script's own, and from now on each vote and checkpoint."""
    _report("begin", store_port=int(os.environ["MASTER_PORT"]), connections=connections())
    _report_calls(Snapshots, "_vote", "vote")
    _report_calls(DiskStorage, "_prepare", "checkpoint")


def _report_calls(owner: type, method: str, event: str) -> None:
    original = getattr(owner, method)

    def reported(*arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)
        _report(event)
        return result

    setattr(owner, method, reported)


def report_step() -> None:
    """Reports the connections after a step."""
    who = {"rank": int(os.environ["RANK"]), "attempt": int(os.environ["TORCHELASTIC_RESTART_COUNT"])}
    _report("step", **who, at=time.monotonic(), connections=connections())


def _report(event: str, **fields: object) -> None:
    line = json.dumps({"event": event, "pid": os.getpid(), **fields})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(line.encode(), "\0" + os.environ["BENCHMARK_METER"])
