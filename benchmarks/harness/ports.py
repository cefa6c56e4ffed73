"""TCP ports on loopback: free ones, and one that never answers."""

from __future__ import annotations

import itertools
import os
import socket

FIRST_PORT, LAST_PORT = 20_000, 32_000  # below the ephemeral ports
_ports = itertools.cycle(range(FIRST_PORT + os.getpid() % 5_000, LAST_PORT))


def free_port() -> int:
    """A free TCP port."""
    for port in itertools.islice(_ports, LAST_PORT - FIRST_PORT):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise OSError(f"no free port between {FIRST_PORT} and {LAST_PORT}")


def address_without_answer() -> tuple[str, list[socket.socket]]:
    """An address where a connection is neither accepted nor refused, as at a host that is gone; and what keeps it so.

    Its listener's queue is full, so the kernel drops what asks for a place in it.
    """
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    listener.listen(0)
    held = [listener]
    while True:
        queued = socket.socket()
        queued.settimeout(0.2)
        held.append(queued)
        try:
            queued.connect(listener.getsockname())
        except TimeoutError:
            return f"tcp://127.0.0.1:{listener.getsockname()[1]}", held
