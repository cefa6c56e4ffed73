"""Prevents a verified script from modifying the user's files or resuming from the user's checkpoints.

A run sees these files through links. Python tells an audit hook of each write before it happens, so the path can be
named. Writes of compiled code and of other programs are refused by the kernel (Landlock).
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal

from seamark._base import kept_sources, source_files
from seamark._base.urls import absolute, is_url
from seamark._verifying.records import ProbePlan, RunFiles, Stop

TORCH_FILES = (".pt", ".pth", ".ckpt", ".bin", ".tar")
"""The usual endings of what ``torch.save`` writes."""
SYSTEM = ["/dev", "/proc"]

CHANGED_PATHS: dict[str, list[tuple[int, int | None]]] = {
    "os.mkdir": [(0, 2)],
    "os.remove": [(0, 1)],
    "os.rmdir": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.link": [(0, 2), (1, 3)],
    "os.symlink": [(1, 2)],
    "os.chmod": [(0, 2)],
    "os.utime": [(0, 3)],
    "os.truncate": [(0, None)],
    "shutil.rmtree": [(0, 1)],
}
"""By audit event: which arguments are a path that it changes, and the descriptor of the path's directory."""

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_PR_SET_NO_NEW_PRIVS = 38
_WRITE_FILE, _TRUNCATE = 1 << 1, 1 << 14
_CHANGE_DIRECTORY = sum(1 << bit for bit in range(4, 14))
_libc = ctypes.CDLL(None, use_errno=True)


class FileGuard:
    """Stops a verification run before the script writes to, or resumes from, a file outside that run."""

    def __init__(self, plan: ProbePlan, files: RunFiles) -> None:
        self._plan = plan
        self._files = files
        self._last_read = ""
        """The most recently read file that may be a checkpoint."""

    def restrict_writes(self) -> None:
        """Makes the kernel reject writes outside the allowed directories, if Landlock is available.

        Call it before any thread starts: Landlock holds for the calling thread, later ones, and child processes.
        """
        if has_landlock():
            _restrict_writes([self._plan.work, *self._plan.writable, *SYSTEM])

    def install(self) -> None:
        """Installs an audit hook that checks this process's file writes."""
        sys.dont_write_bytecode = True
        os.environ.pop(source_files.LOG, None)
        os.environ.pop(kept_sources.DIRECTORY, None)
        sys.addaudithook(self._audit)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and not isinstance(arguments[0], int):
            if arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
                self.before_write(arguments[0])
            elif os.fsdecode(arguments[0]).endswith((*TORCH_FILES, ".distcp")):
                self._last_read = os.path.abspath(os.fsdecode(arguments[0]))
        for at, directory_at in CHANGED_PATHS.get(event, ()):
            if not isinstance(arguments[at], int):
                directory = None if directory_at is None else arguments[directory_at]
                base = "" if directory in (None, -1) else f"/proc/self/fd/{directory}"
                path = os.path.join(base, os.fsdecode(arguments[at]))
                if not (event == "os.mkdir" and os.path.exists(path)):
                    self.before_write(path)

    def before_write(self, path: Any) -> None:
        """Raises PermissionError and stops the run if ``path`` is outside the run's writable directories."""
        if not self._is_own(os.fsdecode(path)):
            self._refuse("write", absolute(os.fsdecode(path)))

    def before_resume(self) -> None:
        """Raises PermissionError and stops the run if an optimizer is about to load its state from a user's file."""
        path = self._last_read
        is_allowed = not path or self._is_own(path) or is_within(os.path.realpath(path), self._plan.inputs)
        # After a kill the script continues from what it has written, which may have a name of any kind.
        if not is_allowed and not self._plan.kills:
            self._refuse("resume", path)

    def _is_own(self, path: str) -> bool:
        if is_url(path):
            return False
        real = os.path.realpath(path)
        # Libraries share memory by files in /dev/shm itself. A directory there may have the user's checkpoints.
        is_system = is_within(real, SYSTEM) and not is_within(os.path.dirname(os.path.dirname(real)), ["/dev/shm"])
        # A memfd is on no disk, but a link in /proc leads to it by such a name. Seamark keeps a job's memory in one.
        return is_system or real.startswith("/memfd:") or is_within(real, [self._plan.work, *self._plan.writable])

    def _refuse(self, why: Literal["write", "resume"], path: str) -> None:
        # Compilers such as numba look for another place by themselves.
        if "__pycache__" not in path:
            self._files.stop(Stop(why, path))
        raise PermissionError(errno.EACCES, "seamark verify blocks changes to your files", path)


def is_within(path: str | Path, places: Iterable[str | Path]) -> bool:
    """Whether the path is one of the places, or below one."""
    return any(f"{path}/".startswith(os.path.join(place, "")) for place in places)


def has_landlock() -> bool:
    """Whether the kernel can refuse writes. Before Linux 5.19, Landlock also refuses to move any file."""
    return _landlock_version() >= 2


def _landlock_version() -> int:
    return int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), 1))


def _restrict_writes(places: Iterable[str]) -> None:
    on_files = _WRITE_FILE | (_TRUNCATE if _landlock_version() >= 3 else 0)
    rights = on_files | _CHANGE_DIRECTORY
    rules = _checked(_libc.syscall(_CREATE_RULESET, struct.pack("=Q", rights), ctypes.c_size_t(8), 0))
    for place in filter(os.path.exists, places):
        descriptor = os.open(place, os.O_PATH)
        rule = struct.pack("=Qi", rights if os.path.isdir(place) else on_files, descriptor)
        _checked(_libc.syscall(_ADD_RULE, rules, 1, rule, 0))
        os.close(descriptor)
    _checked(_libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))))
    _checked(_libc.syscall(_RESTRICT_SELF, rules, 0))
    os.close(rules)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock can't protect your files: {os.strerror(ctypes.get_errno())}")
    return result
