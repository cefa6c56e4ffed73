"""Which users' processes may listen at a unix socket, and which user is at the other end of a connection.

If a cleaner of /tmp removes the socket's directory, another user could create one with the same name before the daemon
does. So the user at the other end is checked, which the kernel tells.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def expected_users(address: str) -> frozenset[int] | None:
    """The ids of the users that may listen at an address: this user and the present owner of the socket's directory.

    None for TCP addresses, which are protected by keys.
    """
    if not address.startswith("ipc://"):
        return None
    users = {os.geteuid()}
    # If it is missing, the daemon is about to create it.
    with suppress(OSError):
        users.add(Path(address.removeprefix("ipc://")).parent.stat().st_uid)
    return frozenset(users)


def user_of(peer: str) -> int | None:
    """The user id in ZeroMQ's form of a unix connection, ``localhost:UID:GID:PID``; None for other connections."""
    parts = peer.split(":")
    return int(parts[1]) if len(parts) == 4 and parts[1].isdigit() else None
