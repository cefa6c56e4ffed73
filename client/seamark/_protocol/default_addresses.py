"""The default addresses of a user's cluster on this host: Unix sockets that no other user can reach.

``own_cluster`` decides whether they apply.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

SESSION_DIRECTORIES = Path("/run/user")
"""systemd-logind removes a user's directory here after the user's last session, even while processes use it."""
SOCKETS = {"lighthouse.address": "lighthouse", "lighthouse.events": "events", "coordinator.address": "coordinator"}
"""The name of each socket, by the daemons' setting."""
SHARED = Path("/run/seamark-shared")
"""The default directory of a cluster that several users share. Only root can create it, so no user can replace it."""


def chosen_run_directory(environ: Mapping[str, str], uid: int) -> Path:
    """The path of the run directory, whether it exists or not."""
    # `seamark up` sets this for its daemons, so that those of an older installation are found where they were.
    if "SUPERVISOR_ENABLED" in environ and (run := environ.get("SEAMARK_RUN")):
        return Path(run)
    base = environ.get("XDG_RUNTIME_DIR")
    if base and not Path(base).is_relative_to(SESSION_DIRECTORIES):
        return Path(base) / "seamark"
    return Path("/run/seamark") if uid == 0 else Path(f"/tmp/seamark-{uid}")


def default_state_directory(environ: Mapping[str, str], uid: int) -> Path | None:
    """The path of the state directory, whether it exists or not; None if the user has no home directory."""
    base = environ.get("XDG_STATE_HOME")
    if base:
        return Path(base) / "seamark"
    if uid == 0:
        return Path("/var/lib/seamark")
    try:
        return Path.home() / ".local/state/seamark"
    except RuntimeError:
        return None


def directory_of_sockets(run: Path) -> Path:
    """The directory in the cluster's run directory that only its user can enter."""
    return run / "suite"


def own_addresses(run: Path) -> dict[str, str]:
    """The default addresses for a cluster's run directory, by the daemons' setting."""
    return {setting: f"ipc://{directory_of_sockets(run)}/{name}" for setting, name in SOCKETS.items()}


def shared_addresses() -> dict[str, str]:
    """The default addresses of a shared cluster, by setting."""
    return {setting: f"ipc://{SHARED}/{name}" for setting, name in SOCKETS.items()}


def claim(path: Path) -> None:
    """Create a directory before another user can do so. Raises a PermissionError if it belongs to another user."""
    with suppress(OSError):
        if path.parent.stat().st_mode & 0o002:
            path.mkdir(mode=0o700, exist_ok=True)
    check_owner(path)


def check_owner(path: Path) -> None:
    """Raise a PermissionError if a directory belongs to another user, or is another user's symbolic link."""
    own = os.geteuid()
    try:
        owners = {path.stat().st_uid, path.lstat().st_uid or own}
    except (FileNotFoundError, NotADirectoryError):
        return
    if others := owners - {own}:
        raise PermissionError(
            f"{path} belongs to user {others.pop()}: set XDG_RUNTIME_DIR and XDG_STATE_HOME to directories of your own"
        )


def listens(path: Path) -> bool:
    """Whether a process listens on this unix socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except BlockingIOError:  # its queue of connections is full
            return True
        except OSError:
            return False
    return True
