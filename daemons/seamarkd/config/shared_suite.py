"""A cluster that several users of a host share: its owner, who may connect, and the names of the other users' nodes."""

from __future__ import annotations

import grp
import os
import socket
from pathlib import Path

from seamark._protocol.default_addresses import SHARED

GUEST = "user-"


def owner_of(address: str) -> int:
    """The user id of the cluster at an ``ipc://`` address: the owner of the socket's directory."""
    directory = Path(address.removeprefix("ipc://")).parent
    try:
        return directory.stat().st_uid
    except OSError:  # the suite does not run yet
        return 0 if directory == SHARED else os.geteuid()


def no_permission(address: str) -> str:
    """Why this user has no permission to connect to a daemon's unix socket; empty if there is no such reason."""
    path = address.removeprefix("ipc://")
    if path == address:
        return ""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except PermissionError:
            return _who_may_connect(path)
        except OSError:
            return ""
    return ""


def _who_may_connect(path: str) -> str:
    try:
        group = os.stat(path).st_gid
    except OSError:  # the directory of a private suite
        return "it belongs to another user"
    try:
        name = grp.getgrgid(group).gr_name
    except KeyError:
        name = str(group)
    return f"only members of group {name} may connect: ask to be added to the group, then log in again"


def guest_name(uid: int) -> str:
    """The name of a user who shares the cluster but does not own it, and of the node of that user's agent."""
    return f"{GUEST}{uid}"


def guest_id(name: str) -> int:
    """The user id in a ``guest_name``."""
    return int(name.removeprefix(GUEST))


def group_id(name: str) -> int:
    """The id of a group of this host.

    Raises:
        ValueError: there is no such group.
    """
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        raise ValueError(f"this host has no group {name}: create it with groupadd {name}") from None
