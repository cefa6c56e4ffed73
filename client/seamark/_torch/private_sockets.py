"""Keeps the connections of Seamark's process groups from child processes, such as a loader's workers.

A Gloo group that connects on first use stops managing its epoll set when it is destroyed. If a peer disconnects just
then, Gloo relies on ``close`` to end the socket's events. While a child holds the socket, they go on, and Gloo aborts
the process with ``state_ <= CONNECTED`` (gloo/transport/tcp/loop.cc).
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Iterable

from seamark._torch.gloo_sockets import GlooLoop, Socket

_connections: set[Socket] = set()


def keep_from_children(loops: Iterable[GlooLoop]) -> None:
    """Has the present connections of ``loops`` closed in each child, at its fork or its exec."""
    _connections.difference_update([each for each in _connections.copy() if not each.is_open()])
    for loop in loops:
        for connection in loop.connections():
            _connections.add(connection)
            with contextlib.suppress(OSError):
                os.set_inheritable(connection.fd, False)


def _close_in_child() -> None:
    while _connections:
        connection = _connections.pop()
        if connection.is_open():
            # The child's copy of the group still knows the number, so no other file may get it.
            with contextlib.suppress(OSError), io.FileIO(os.devnull) as null:
                os.dup2(null.fileno(), connection.fd, inheritable=False)


os.register_at_fork(after_in_child=_close_in_child)
