"""Counts the writes to a checkpoint directory, and lets the machine vanish at one of them.

A trial puts this module into ``site-packages``, where each Python process of a job imports it. So it needs only the
standard library. The count begins when the script creates the record ``cutting``.
"""

import contextlib
import os
import signal
import sys
from pathlib import Path

CHANGED_PATH = {"os.rename": 1, "os.link": 1, "os.remove": 0, "os.truncate": 0}
"""By audit event, the argument that names the file which changes."""


def is_cut(records: Path, write: str) -> bool:
    """Counts a write, and returns whether the machine vanishes before it."""
    if not (records / "cutting").exists():
        return False
    file = os.open(records / "cut-writes", os.O_RDWR | os.O_APPEND | os.O_CREAT)
    try:
        os.write(file, f"{write}\n".encode())
        count = os.pread(file, os.lseek(file, 0, os.SEEK_CUR), 0).count(b"\n")
    finally:
        os.close(file)
    if count < int((records / "cut-write").read_text()):
        return False
    with contextlib.suppress(FileExistsError):
        os.mknod(records / "vanish")
    return True


def install(records: str, directory: str) -> None:
    """Stops this process at each write below the directory that the machine does not live to make."""

    def is_stored(path: object) -> bool:
        return isinstance(path, str | bytes | os.PathLike) and os.fsdecode(path).startswith(directory)

    def is_too_late(action: str, path: str) -> bool:
        return is_cut(Path(records), f"{action} {os.fsdecode(path).removeprefix(directory)}")

    def stop() -> None:
        while True:
            os.kill(os.getpid(), signal.SIGSTOP)

    def audit(event: str, arguments: tuple) -> None:
        if event in CHANGED_PATH:
            path = arguments[CHANGED_PATH[event]]
            if is_stored(path) and is_too_late(event, path):
                stop()
        elif event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR) and is_stored(arguments[0]):
            path = arguments[0]
            if is_too_late("open", path):
                stop()
            if arguments[2] & os.O_CREAT and not os.path.exists(path) and is_too_late("fill", path):
                # The file is created, and its content never arrives.
                with contextlib.suppress(OSError):
                    os.mknod(path)
                stop()

    sys.addaudithook(audit)
