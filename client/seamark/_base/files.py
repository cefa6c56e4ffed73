"""Locks files, and writes them atomically, so that readers never see a partial file, even after a power loss."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

UNFINISHED = ".seamark-"
"""The beginning of the temporary name of a file that is being written."""
PRIVATE = 0o600
"""The mode of a file that only its owner may read."""
BLOCK = 1 << 20
NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL)
"""The errors of a file system that has no locks."""


def write(
    path: Path,
    content: bytes | Path,
    *,
    mode: int | None = None,
    sync: Literal["all", "content", "nothing"] = "all",
    replace: bool = True,
    unfinished: Path | None = None,
) -> None:
    """Write a file atomically through a temporary file, which is removed on error.

    Args:
        path: the file.
        content: the bytes, or a file to copy.
        mode: the permissions, which the umask does not reduce. By default, the umask decides.
        sync: what is on disk when this returns. With "content", a power loss may bring back the old file, but never
            an incomplete one. "all" also syncs the directory, which some network file systems refuse.
        replace: whether an existing file is replaced.
        unfinished: the temporary name, by default a random one. A file of this name is taken for the remains of a
            killed writer, and is removed.

    Raises:
        FileExistsError: the file exists, and ``replace`` is False.
    """
    if unfinished is None:
        unfinished = path.with_name(f"{UNFINISHED}{os.urandom(8).hex()}")
    else:
        unfinished.unlink(missing_ok=True)
    create(unfinished, content, mode=mode, sync=sync != "nothing")
    try:
        (os.rename if replace else move)(unfinished, path)
    except BaseException:
        with suppress(OSError):
            unfinished.unlink()
        raise
    if sync == "all":
        fsync(path.parent)


def create(path: Path, content: bytes | Path, *, mode: int | None = None, sync: bool = True) -> None:
    """Create and write a new file, for a caller that renames it itself. On error, the file is removed.

    Raises:
        FileExistsError: the file exists, and is unchanged.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666 if mode is None else mode)
    try:
        try:
            # Some network file systems refuse chmod(2), so it is called only if the umask has removed a permission.
            if mode is not None and mode & ~os.fstat(descriptor).st_mode:
                os.fchmod(descriptor, mode)
            for block in _blocks(content):
                written = 0
                while written < len(block):
                    written += os.write(descriptor, block[written:])
            if sync:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except BaseException:
        with suppress(OSError):
            path.unlink()
        raise


def _blocks(content: bytes | Path) -> Iterator[bytes]:
    if isinstance(content, Path):
        with content.open("rb") as file:
            while block := file.read(BLOCK):
                yield block
    else:
        yield content


def move(old: Path, new: Path) -> None:
    """Rename a file without replacing another one.

    Raises:
        FileExistsError: another file has the new name.
    """
    try:
        # rename(2) replaces files, and network file systems refuse renameat2(2) with RENAME_NOREPLACE.
        os.link(old, new)
    except FileExistsError:
        # It may be the same file: NFS can repeat a request whose answer was lost, or a process was killed between the
        # two calls.
        if not os.path.samestat(os.lstat(old), os.lstat(new)):
            raise
    except OSError:
        # Some file systems have no hard links, and each reports that by another error. Any other problem also stops a
        # rename.
        if os.path.lexists(new):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(new)) from None
        os.rename(old, new)
        return
    os.unlink(old)


def try_link(path: str, link: str | Path) -> bool:
    """Give a file the second name ``link``, and return whether that was possible."""
    with suppress(OSError):
        os.link(path, link)
        return True
    return False


def link_or_copy(path: str, kept: str | Path, *, may_link: bool) -> None:
    """Keep a file's present version, with its times and permissions, under the unused name ``kept``.

    Args:
        may_link: False if the file is about to change in place, which would change a hard link too.
    """
    if may_link and try_link(path, kept):
        return
    try:
        shutil.copy2(path, kept)
    except BaseException:
        with suppress(OSError):
            os.unlink(kept)
        raise


def below(folder: str) -> Iterator[str]:
    """Yield the files in a folder and in its subfolders. A path that is no folder has none."""
    for directory, _, names in os.walk(folder):
        for name in names:
            yield os.path.join(directory, name)


def fsync(path: Path) -> None:
    """Write a file's content or a directory's names to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def lock(descriptor: int, *, shared: bool = False) -> Literal["locked", "held", "unknown"]:
    """Lock the file while it is open: "locked", "held" by another process, or "unknown" without support for locks."""
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return "held"
    except OSError as error:
        if error.errno in NO_LOCKS:
            return "unknown"
        raise
    return "locked"
