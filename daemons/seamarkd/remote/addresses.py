"""Facts about the address of a daemon: whether something listens there, on which host, and who can reach it."""

from __future__ import annotations

import os
import socket

import psutil

from seamark._protocol.interfaces import each_address
from seamarkd.config.addresses import on_loopback
from seamarkd.config.settings import Settings


def accepts_connections(address: str) -> bool:
    """Whether a process listens at an address, or at one of several; a wildcard is tried on loopback."""
    if len(heads := each_address(address)) > 1:
        return any(map(accepts_connections, heads))
    scheme, _, place = address.partition("://")
    try:
        if scheme == "ipc":
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(0.5)
                connection.connect(place)
        else:
            host, _, port = place.rpartition(":")
            host = "127.0.0.1" if host == "*" else host.removeprefix("[").removesuffix("]")
            socket.create_connection((host, int(port)), timeout=0.5).close()
    except (OSError, UnicodeError):  # UnicodeError: this can't be the name of a host
        return False
    return True


def on_this_host(address: str) -> bool:
    """Whether the process at this address runs on this host, and so has the same monotonic clock.

    Of several heads, only the one that listens counts.
    """
    if len(heads := each_address(address)) > 1:
        return any(on_this_host(head) for head in heads if accepts_connections(head))
    if on_loopback(address):
        return True
    host = address.removeprefix("tcp://").rpartition(":")[0].strip("[]")
    own = {entry.address.partition("%")[0] for entries in psutil.net_if_addrs().values() for entry in entries}
    return host in own | {"*", "0.0.0.0", os.uname().nodename}


def exposed(settings: Settings) -> list[str]:
    """The addresses that other machines can reach without keys."""
    if not settings.security.insecure or settings.keys_directory is not None:
        return []
    addresses = (settings.lighthouse.address, settings.lighthouse.events, settings.coordinator.address)
    return [address for address in addresses if not on_loopback(address)]
