"""Keeps a training without snapshots from being restarted into its own outputs.

Such a job goes on only if the script resumes by itself, which shows when it reads what its training has saved. With
``--auto-resume``, the run's record names these files. Without it, `watch_script` tells them by their times.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import sys
import time
from collections.abc import Iterable
from typing import Any

from seamark._base.aborts import RunRefused
from seamark._base.after_import import AfterImport
from seamark._base.kept_sources import content_of
from seamark._base.patching import before_call
from seamark._base.shortening import listed
from seamark._base.shown_paths import shown_path

MOST_BYTES = 64 << 20
"""How much of the outputs is held in memory, in case the setup code of a script that does not resume changes them."""
SAVE = re.compile(r"(?i)\.(pth?|safetensors|pkl|npz|tar|bin|zip|keras|distcp)$|(ckpt|checkpoint|state)[^/]*(/[^/]*)?$")
"""Matches the paths from which a script may resume."""
NO_OUTPUT = re.compile(r"/\.\w|__pycache__|torchinductor|\.lock$")
"""Matches hidden files, caches and locks, by their paths from the working directory."""


class RestartGuard:
    """Holds the outputs of earlier attempts until the script has resumed by itself, or has begun again.

    Attributes:
        has_resumed: whether the script has read one of its saves.
    """

    def __init__(self) -> None:
        self.has_resumed = False
        self._contents: dict[str, bytes | None] = {}
        self._room = MOST_BYTES

    def hold(self, path: str) -> None:
        """Notes an output that a training from step 0 would change."""
        if path not in self._contents and os.path.isfile(path):
            fits = os.path.getsize(path) <= self._room
            self._room -= os.path.getsize(path) if fits else 0
            self._contents[path] = content_of(path) if fits else None

    def note_resume(self) -> None:
        """Lets the script go on."""
        self.has_resumed = True
        self._contents = {}

    def check(self) -> None:
        """Gives the outputs their content back and ends the job, if there are any and the script has not resumed."""
        if self.has_resumed or not self._contents:
            return
        # Imported only here, because it takes time.
        from seamark._worker.connection.notices import abort_job

        contents = self._contents
        self._contents = {}
        for path, content in contents.items():
            if content is not None and content_of(path) != content:
                _put_back(path, content)
        refusal = refusal_to_restart(contents)
        abort_job(refusal)
        raise refusal


def refusal_to_restart(outputs: Iterable[str]) -> RunRefused:
    """Returns the exception that ends a job whose restart would change ``outputs``."""
    return RunRefused(
        "the job is not restarted, because its training has no snapshots and the script has not resumed by itself. It "
        f"would begin at step 0 and write into {listed(sorted(map(shown_path, outputs)))} again. To allow such "
        "restarts, add --max-restarts N"
    )


def _put_back(path: str, content: bytes) -> None:
    # The script may still have the file open, and flush it when it exits.
    unfinished = f"{path}.seamark-{os.getpid()}"
    with contextlib.suppress(OSError):
        with io.BufferedWriter(io.FileIO(unfinished, "w")) as file:
            file.write(content)
        os.chmod(unfinished, os.stat(path).st_mode if os.path.exists(path) else 0o600)
        os.replace(unfinished, path)


def watch_script(job_began_at: float) -> None:
    """Guards the restart of a script without ``--auto-resume``. Call it on rank 0, before the script."""
    watch = _Watch(job_began_at)
    before_call(io, "open", watch.before_open)
    AfterImport("torch", watch.patch_torch).install()


class _Watch:
    """Counts a file as an output if it has changed while an earlier attempt ran, and the script writes it now."""

    def __init__(self, job_began_at: float) -> None:
        self._guard = RestartGuard()
        self._since = job_began_at
        self._until = time.time()
        self._pid = os.getpid()
        self._is_training = False

    def patch_torch(self) -> None:
        torch = sys.modules["torch"]
        before_call(torch, "save", self._before_save)
        before_call(torch.autograd, "backward", self._before_backward)

    def before_open(self, file: Any = None, mode: Any = "r", *_: Any, **__: Any) -> None:
        if self._guard.has_resumed or not isinstance(file, str | os.PathLike) or os.getpid() != self._pid:
            return
        path = os.fsdecode(file)
        reads = "r" in str(mode)
        if (reads and (self._is_training or not SAVE.search(path))) or not self._is_of_earlier_attempt(path):
            return
        if reads:
            self._guard.note_resume()
        elif not NO_OUTPUT.search(f"/{os.path.relpath(path)}"):
            self._guard.hold(os.path.abspath(path))
        if self._is_training:
            self._guard.check()

    def _before_save(self, *arguments: Any, **named: Any) -> None:
        self.before_open(arguments[1] if len(arguments) > 1 else named.get("f"), "w")

    def _before_backward(self, *_: Any, **__: Any) -> None:
        if not self._is_training:
            self._is_training = True
            self._guard.check()

    def _is_of_earlier_attempt(self, path: str) -> bool:
        with contextlib.suppress(OSError, ValueError):
            return self._since <= os.path.getmtime(path) < self._until
        return False
