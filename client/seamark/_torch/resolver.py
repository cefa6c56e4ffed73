"""Disables name servers for a moment, in one thread.

For every TCPStore connection torch looks up the name of its peer, only for its logs. With a slow or unreachable name
server each look-up takes five seconds, and a restart waits for it. In glibc each thread has its own resolver state, and
programs may change it (resolver(3)). So the connecting thread sets its name server to a port on this host, and
the look-up ends at once. Other threads, and later look-ups of this one, are not affected.
"""

from __future__ import annotations

import ctypes
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_CLOSED_PORT = 1
_MAX_SERVERS = 3
_NO_SUCH_NAME = b"\x85\x83"
"""The flags of an authoritative DNS answer with the code NXDOMAIN (RFC 1035, 4.1.1)."""


class _ServerAddress(ctypes.Structure):
    _fields_ = (
        ("family", ctypes.c_uint16),
        ("port", ctypes.c_uint16),
        ("address", ctypes.c_uint32),
        ("zero", ctypes.c_uint8 * 8),
    )


class _ResolverState(ctypes.Structure):
    """The beginning of ``struct __res_state`` (resolv/bits/types/res_state.h), unchanged since glibc 2.2."""

    _fields_ = (
        ("retrans", ctypes.c_int),
        ("retry", ctypes.c_int),
        ("options", ctypes.c_ulong),
        ("server_count", ctypes.c_int),
        ("servers", _ServerAddress * _MAX_SERVERS),
    )


@contextmanager
def no_name_server(port: int = _CLOSED_PORT) -> Iterator[None]:
    """Disable DNS lookups for the calling thread within this block. ``/etc/hosts`` still works.

    Without glibc it does nothing. With the default ``port`` the lookups fail, of which torch warns.
    """
    libc = ctypes.CDLL(None)
    try:
        initialise, state_of_thread = libc.__res_init, libc.__res_state
    except AttributeError:
        yield
        return
    state_of_thread.restype = ctypes.POINTER(_ResolverState)
    initialise()
    state = state_of_thread().contents
    before = bytes(state)
    closed = _ServerAddress(socket.AF_INET, socket.htons(port), socket.htonl(socket.INADDR_LOOPBACK))
    state.server_count = 1
    state.servers[0] = closed
    try:
        yield
    finally:
        ctypes.memmove(ctypes.byref(state), before, len(before))


@contextmanager
def no_names() -> Iterator[None]:
    """Like `no_name_server`, but a thread answers that the name does not exist, so torch prints no warning.

    The look-up must release the GIL, as torch's does.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.settimeout(None)
        server.bind(("127.0.0.1", 0))
        answering = threading.Thread(target=_deny_all, args=[server], name="seamark-names", daemon=True)
        answering.start()
        try:
            with no_name_server(server.getsockname()[1]):
                yield
        finally:
            # This wakes the thread, although the socket is not connected.
            with suppress(OSError):
                server.shutdown(socket.SHUT_RD)
            answering.join(1.0)


def _deny_all(server: socket.socket) -> None:
    with suppress(OSError):
        while (received := server.recvfrom(512))[0]:
            query, asker = received
            server.sendto(query[:2] + _NO_SUCH_NAME + query[4:], asker)
