"""Counts the bytes that a simulated host receives over TCP on loopback."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Collection, Iterable
from typing import NamedTuple


class Connection(NamedTuple):
    """One end of a TCP connection."""

    port: int
    peer_port: int
    received: int


class Traffic:
    """The connections of one host, by the names of their sockets in /proc. A closed one keeps its last sample."""

    def __init__(self) -> None:
        self._connections: dict[str, Connection] = {}

    def sample(self, pids: Iterable[int]) -> None:
        """Reads the counters of the connections that the host's processes have open."""
        own = {link for pid in pids for link in _links(pid)}
        for line in subprocess.check_output(["ss", "-tineHO"], text=True).splitlines():
            name = "socket:[{}]".format(*re.findall(r"\bino:(\d+)", line) or [0])
            if name in own:
                port, peer_port = (int(address.rpartition(":")[2]) for address in line.split()[3:5])
                received = re.search(r"bytes_received:(\d+)", line)
                self._connections[name] = Connection(port, peer_port, int(received[1]) if received else 0)

    def received(self, *, but_sockets: Collection[str], but_port: int) -> int:
        """The bytes from outside of the host, without those on these sockets and those from this port."""
        inner = {(each.peer_port, each.port) for each in self._connections.values()}
        return sum(
            each.received
            for name, each in self._connections.items()
            if name not in but_sockets and each.peer_port != but_port and (each.port, each.peer_port) not in inner
        )


def _links(pid: int) -> list[str]:
    links = []
    with contextlib.suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                links.append(os.readlink(f"/proc/{pid}/fd/{name}"))
    return links
