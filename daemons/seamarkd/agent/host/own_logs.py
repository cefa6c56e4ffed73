"""Tracks which log files Seamark created. Only these are truncated or removed: ``--log-dir`` may hold user files.

For each of these files, the directory ``.seamark-logs-UID`` beside them has a mark: an empty file. It is named after
the log and the log's identity in the file system, so that a file that takes the log's name later is not Seamark's. If a
file of the user has the name of a log, Seamark writes to a free name beside it, such as ``rank_0.seamark.log``.

On FUSE a file has no lasting identity: its handle and often its inode number differ between hosts, and change when the
kernel forgets the file. There a log begins with a *label*, a line with a random number, which readers skip.
"""

from __future__ import annotations

import ctypes
import errno
import hashlib
import logging
import os
import re
import secrets
import stat
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from io import FileIO
from itertools import count
from pathlib import Path

log = logging.getLogger(__name__)

MARKS = f".seamark-logs-{os.geteuid()}"
"""The directory of the marks. Several users may share a log directory, and each user has marks."""
README = """\
The empty files in this directory say which of the log files beside it Seamark created. Seamark shortens and removes
only those. If you remove this directory, Seamark leaves all of them unchanged, and writes to new files.
"""
LIBC = ctypes.CDLL(None, use_errno=True)
JOBS_DIRECTORIES = ("jobs", "standalone")
"""Subdirectories of the state directory that contain one directory per job."""
AT_EMPTY_PATH = 0x1000
MAX_HANDLE_SZ = 128
STATX_BTIME = 0x800
STATX = struct.Struct("80xqI164x")
"""``stx_btime`` of ``struct statx``: when the inode was created; zero if the file system does not know."""
STATFS = struct.Struct("L248x")
"""``f_type`` of ``struct statfs``."""
FUSE_SUPER_MAGIC = 0x65735546
LABEL = b"seamark: log file %016x\n"
LABEL_PATTERN = re.compile(rb"seamark: log file [0-9a-f]{16}\n")


def create_log(wanted: Path) -> Path:
    """Creates a log file if it is missing, and returns its path.

    The path is ``wanted``, or a free name beside it if ``wanted`` is a file of the user.
    """
    while True:
        found, free = _find(wanted)
        if found is not None:
            return found
        if _is_in_state_directory(free.parent):
            return free
        try:
            _create(free)
        except FileExistsError:
            continue  # another agent created it at the same time
        except OSError as error:
            # If the file can't be opened either, the code that opens it reports why.
            log.warning("can't mark %s as Seamark's, so it is never shortened or removed: %s", free, error)
            return free
        if free != wanted:
            sentence = f"{wanted} exists and is not Seamark's: it stays unchanged, and Seamark writes to {free.name}"
            log.warning("%s", sentence)
            with suppress(OSError), free.open("a") as file:
                file.write(f"seamark: {sentence}\n")
        return free


def create_log_directory(directory: Path, umask: int) -> None:
    """Creates a job's log directory and its parents, which may get its outputs too, with ``JobSpec.umask``."""
    is_default = directory.name == "logs" and directory.parent.parent.name in JOBS_DIRECTORIES
    missing = [path for path in (directory, *directory.parents) if not os.path.lexists(path)]
    directory.mkdir(parents=True, exist_ok=True)
    for path in missing if umask >= 0 and not is_default else ():
        # Some network file systems refuse chmod(2).
        with suppress(OSError):
            path.chmod((path.stat().st_mode & stat.S_ISGID) | (0o777 & ~umask))


def find_log(wanted: Path) -> Path:
    """The log file that ``create_log`` has returned for this name; ``wanted`` if there is none yet."""
    return _find(wanted)[0] or wanted


def is_own(path: Path) -> bool:
    """Whether Seamark created this file."""
    try:
        with closing(FileIO(path, opener=_open_path)) as file:
            return is_own_open(path, file.fileno())
    except OSError:
        return False


def identity_of(path: Path) -> str:
    """Returns a file's permanent ID, valid on all hosts that share the file system; empty if the file is missing."""
    try:
        with closing(FileIO(path, opener=_open_path)) as file:
            return identity(file.fileno())
    except OSError:
        return ""


def is_own_open(path: Path, descriptor: int) -> bool:
    """Returns whether Seamark created the open file ``descriptor``, which was opened as ``path``."""
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        return False
    return _is_in_state_directory(path.parent) or _mark(path, descriptor).exists()


def remove_log(path: Path) -> None:
    """Removes a log file and its mark if Seamark created it."""
    with suppress(FileNotFoundError), closing(FileIO(path, opener=_open_path)) as file:
        if is_own_open(path, file.fileno()):
            mark = _mark(path, file.fileno())
            path.unlink()
            mark.unlink(missing_ok=True)


def has_marks(directory: Path) -> bool:
    """Whether marks say which files of this directory are Seamark's."""
    return (directory / MARKS).is_dir()


def _open_path(path: str, _: int) -> int:
    return os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)


def _find(wanted: Path) -> tuple[Path | None, Path]:
    """Returns Seamark's existing log for ``wanted`` (or None), and the path to use: that log or the first free name."""
    free = None
    for path in _names(wanted):
        # Look for the file before its mark: another agent may create both meanwhile.
        if not os.path.lexists(path):
            free = free or path
            if path != wanted:
                return None, free
        elif is_own(path) and os.access(path, os.W_OK):
            return path, path
    raise AssertionError("there are endless names")


def _names(wanted: Path) -> Iterator[Path]:
    yield wanted
    yield wanted.with_name(f"{wanted.stem}.seamark{wanted.suffix}")
    for number in count(2):
        yield wanted.with_name(f"{wanted.stem}.seamark{number}{wanted.suffix}")


def _create(path: Path) -> None:
    """Creates a log file that is marked before it appears at ``path``, since several agents may race to create it.

    Raises:
        FileExistsError: the file exists by now, and is unchanged.
        OSError: the file or its mark can't be created.
    """
    marks = path.parent / MARKS
    if not marks.is_dir():
        try:
            marks.mkdir(parents=True, exist_ok=True)
        except FileExistsError:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(marks)) from None
        with suppress(OSError):
            (marks / "README").write_text(README)
    temporary = marks / f"new-{secrets.token_hex(8)}"
    try:
        mark = _create_with_mark(temporary, path)
        try:
            os.link(temporary, path)
        except OSError as error:
            mark.unlink()
            if isinstance(error, FileExistsError):
                raise
            # The file system has no hard links. Here two agents that want the same file at once may get one each.
            _create_with_mark(path, path)
    finally:
        temporary.unlink(missing_ok=True)


def _create_with_mark(path: Path, name: Path) -> Path:
    """Creates a file, and the mark that it needs once it is called ``name``."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb") as file:
        if _is_on_fuse(descriptor):
            file.write(LABEL % secrets.randbits(64))
    # Some file systems let a file be read only after it was closed.
    with closing(FileIO(path, opener=_open_path)) as created:
        mark = _mark(name, created.fileno())
    mark.touch()
    return mark


def _mark(path: Path, descriptor: int) -> Path:
    return path.parent / MARKS / f"{path.name}.{identity(descriptor)}"


def identity(descriptor: int) -> str:
    """Returns a permanent ID for an open file. The inode number alone is not enough, because it gets reused."""
    handle = ctypes.create_string_buffer(struct.pack("Ii", MAX_HANDLE_SZ, 0), 8 + MAX_HANDLE_SZ)
    mount = ctypes.c_int()
    if label := label_of(descriptor):
        identity = label
    elif LIBC.name_to_handle_at(descriptor, b"", handle, ctypes.byref(mount), AT_EMPTY_PATH) == 0:
        (size,) = struct.unpack_from("I", handle)
        identity = handle.raw[4 : 8 + size]
    else:
        # Some file systems have no file handles, such as the overlayfs of containers.
        status = ctypes.create_string_buffer(STATX.size)
        LIBC.statx(descriptor, b"", AT_EMPTY_PATH, STATX_BTIME, status)
        identity = repr((os.fstat(descriptor).st_ino, *STATX.unpack(status.raw))).encode()
    return hashlib.sha256(identity).hexdigest()[:16]


def label_of(descriptor: int) -> bytes:
    """The label of an open file, with its newline; empty if it has none."""
    if not _is_on_fuse(descriptor) or not stat.S_ISREG(os.fstat(descriptor).st_mode):
        return b""
    # The descriptor may not be open for reading.
    with suppress(OSError), FileIO(f"/proc/self/fd/{descriptor}") as file:
        line = file.read(len(LABEL % 0))
        return line if LABEL_PATTERN.fullmatch(line) else b""
    return b""


def _is_on_fuse(descriptor: int) -> bool:
    status = ctypes.create_string_buffer(STATFS.size)
    return LIBC.fstatfs(descriptor, status) == 0 and STATFS.unpack(status.raw) == (FUSE_SUPER_MAGIC,)


def _is_in_state_directory(directory: Path) -> bool:
    """Whether this is the log directory of a job in Seamark's private state directory, where all files are Seamark's.

    The files there need no marks.
    """
    jobs = directory.parent.parent
    if directory.name != "logs" or jobs.name not in JOBS_DIRECTORIES:
        return False
    try:
        status = os.stat(jobs.parent)
    except OSError:
        return False
    return status.st_uid == os.geteuid() and status.st_mode & 0o777 == 0o700
