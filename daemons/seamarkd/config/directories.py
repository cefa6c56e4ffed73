"""The default directories: the run directory for sockets, the state directory for everything that must survive a
reboot."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path

from seamark._base import files
from seamark._base.disk_space import NO_ROOM, is_out_of_room
from seamark._protocol.default_addresses import check_owner, chosen_run_directory, default_state_directory
from seamarkd.errors import NoRoomError, StateError

MAX_JOB_NAME = 180
"""Maximum length of a job name, in bytes.

The name is used for a directory (NAME_MAX is 255), and protocol messages allow 200 characters for name and rank.
"""
IN_MEMORY = Path("/dev/shm")
RUN_BYTES = 1 << 20
"""The room that a standalone job needs in its run directory."""


def run_directory() -> Path:
    """``$XDG_RUNTIME_DIR/seamark``, else ``/run/seamark`` for root, else a directory for each user in ``/tmp``.

    A directory that is removed at logout is not used, because training continues after a logout.

    Raises:
        StateError: the directory can't be created.
    """
    return for_sockets(chosen_run_directory(os.environ, os.geteuid()))


def run_directory_with_room() -> Path:
    """The run directory of a standalone job: the usual one, or one in memory if the disk of that is full.

    Raises:
        StateError: the directory can't be created.
    """
    usual = chosen_run_directory(os.environ, os.geteuid())
    if is_out_of_room(usual, RUN_BYTES) and os.access(IN_MEMORY, os.W_OK):
        return for_sockets(IN_MEMORY / f"seamark-run-{os.geteuid()}")
    return for_sockets(usual)


def state_directory() -> Path:
    """``$XDG_STATE_HOME/seamark``, else ``/var/lib/seamark`` for root, else ``~/.local/state/seamark``.

    Raises:
        StateError: the directory can't be created.
    """
    return durable(chosen_state_directory(os.environ, os.geteuid()))


RUN_ADVICE = "set XDG_RUNTIME_DIR, or paths.run, to a directory of your own"
STATE_ADVICE = "set XDG_STATE_HOME, or paths.state, to a directory of your own that survives a reboot"


def for_sockets(path: Path) -> Path:
    """Creates the private run directory if needed, and returns it. Raises the same errors as ``durable``."""
    return _created(path, "sockets", RUN_ADVICE)


def durable(path: Path) -> Path:
    """Creates a private directory for jobs, shards and logs if needed, and returns it.

    Raises:
        StateError: the directory is missing, and can't be created.
        PermissionError: another user owns it.
    """
    return _created(path, "jobs, shards and logs", STATE_ADVICE)


def for_logs(path: Path) -> Path:
    """Creates the private ``paths.log`` directory if needed, and returns it. Raises the same errors as ``durable``."""
    return _created(path, "logs", "set paths.log to a directory of your own")


def _created(path: Path, purpose: str, advice: str) -> Path:
    try:
        return private(path)
    except OSError as error:
        if error.errno is None:  # another user owns it
            raise
        message = f"{path}, for {purpose}, can't be created ({error.strerror}): {advice}"
        raise (NoRoomError(message, path) if error.errno in NO_ROOM else StateError(message)) from None


def even_if_full(create: Callable[[], Path]) -> Path:
    """Returns the directory that ``create`` makes, or only its path if a full disk prevents that."""
    try:
        return create()
    except NoRoomError as error:
        return error.path


def chosen_state_directory(environ: Mapping[str, str], uid: int) -> Path:
    """The path of the state directory, which may not exist.

    Raises:
        StateError: the user has no home directory.
    """
    path = default_state_directory(environ, uid)
    if path is None:
        raise StateError(f"HOME is not set, and user {uid} has no entry in /etc/passwd: {STATE_ADVICE}")
    return path


def private(path: Path) -> Path:
    """Creates a directory with mode 0700 if it does not exist.

    Raises:
        PermissionError: another user owns it, and could put sockets and files there.
    """
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_owner(path)
    return path


def private_unless_disk_full(path: Path) -> Path:
    """Calls `private`, but returns the path without a directory if its disk is full."""
    try:
        return private(path)
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        return path


_locks: dict[Path, int] = {}
"""The descriptor that locks each directory for `keep_from_cleaners`."""


def keep_from_cleaners(directory: Path) -> None:
    """Locks a directory until this process ends: systemd-tmpfiles removes nothing in a locked directory."""
    with contextlib.suppress(OSError):  # the file system has no locks; removed files are created again
        # A host locks again for each new master, and the directory may have been created again meanwhile.
        if directory in _locks:
            os.close(_locks.pop(directory))
        _locks[directory] = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        files.lock(_locks[directory], shared=True)


def job_directory(job: str) -> Path:
    """The directory of a standalone job, for its database and logs.

    Raises:
        StateError: the name is too long, or the directory can't be created.
    """
    size = len(os.fsencode(job))
    if size > MAX_JOB_NAME:
        raise StateError(f"the name of a job can have at most {MAX_JOB_NAME} bytes, not {size}: {job[:40]}...")
    return standalone_directory() / job


def standalone_directory() -> Path:
    """The directory of all standalone jobs. It is in the run directory if the user has no state directory.

    In containers, users often have no home directory. A job that ends with its command needs none.
    """
    try:
        # On a full disk, the job creates it later, so that its records are where other commands look.
        return even_if_full(lambda: durable(even_if_full(state_directory) / "standalone"))
    except StateError:
        return run_directory() / "standalone"
