"""What the script's code does to its files when it runs again. This module imports no torch.

A log that is opened with "w" would lose its lines. So it is opened for appending instead, and when the training goes
on, it is cut back to the size that it had at the snapshot.
"""

from __future__ import annotations

import builtins
import contextlib
import fcntl
import functools
import io
import os
import shutil
import stat
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from seamark._base.patching import patch
from seamark._worker.hook_errors import contained
from seamark._worker.notices import some, tell_user
from seamark._worker.step_hooks import STEP_HOOKS
from seamark.integrations.own_loops.index import Index

MOST_FILES = 1_000


class ScriptFiles:
    """Those of this process.

    Attributes:
        has_later_weights: whether the code that runs now had other weights the first time.
        is_training: whether a training has made its first update, and has not ended.
    """

    def __init__(self) -> None:
        self._index, self._pid = Index(), 0
        self._written: set[str] = set()
        """The text files that were opened with "w"."""
        self._open: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._grown: set[str] = set()
        """Those of them that were opened again with "a", and logs that were opened again in any way."""
        self._sizes: dict[str, int] = {}
        """The logs among them, which a snapshot has found open or grown. A log stays one after it is closed."""
        self._were_open: set[str] = set()
        self._appended: set[str] = set()
        """The other files that were opened so."""
        self._spared: dict[str, int] = {}
        """The bytes in each log that a "w" has not removed, because the training may resume."""
        self._has_gone_on = False
        self._directories: list[str] = []
        self._rewritten: list[str] = []
        self._in_loop: tuple[int, int] | None = None
        """The process and the thread, while a training runs."""
        self.own_checkpoints: list[str] = []
        """The files that this process has read, and an earlier one has saved."""
        self.has_later_weights = self.is_training = self._has_trained = False

    def watch(self, index: Index) -> None:
        """Call it before the script."""
        self._index, self._pid = index, os.getpid()
        builtins.open = io.open = _Hook(io.open, self._open_file)
        os.mkdir = _Hook(os.mkdir, self._make_directory)
        os.remove, os.unlink = _Hook(os.remove, self._remove), _Hook(os.unlink, self._remove)
        os.replace, os.rename = _Hook(os.replace, self._rename), _Hook(os.rename, self._rename)
        os.supports_dir_fd.update((os.mkdir, os.unlink, os.rename))
        vars(shutil)["rmtree"] = _Hook(shutil.rmtree, self._remove)

    def follow_fork(self) -> None:
        """Call it in a forked child that takes the place of the script."""
        self._pid = os.getpid()

    def watch_saves(self, module: Any, name: str, path_name: str) -> None:
        """Keeps the code that runs again from replacing a checkpoint by one with later weights.

        Args:
            module, name: of a function that writes the file in its second argument without Python's ``open``.
            path_name: the name of that argument.
        """
        save = getattr(module, name)

        def save_unless_it_is_there(*arguments: Any, **named: Any) -> None:
            path = arguments[1] if len(arguments) > 1 else named.get(path_name)
            if self.has_later_weights and isinstance(path, str | os.PathLike):
                if os.path.isfile(path):
                    return
                self._rewritten.append(os.path.abspath(path))
            # pickle calls torch.save for each tensor, with a buffer.
            is_checkpoint = self.is_training and not isinstance(path, io.BytesIO) and os.getpid() == self._pid
            STEP_HOOKS.has_saved |= is_checkpoint
            if is_checkpoint and not self._index.own.first_save:
                with contained():
                    self._index.own.first_save = time.time()
                    self._index.write()
            save(*arguments, **named)

        patch(module, name, save_unless_it_is_there)

    def before_load(self, f: Any = None, *_: object, **__: object) -> None:
        """Call it with the arguments of ``torch.load``, or of another function that reads a checkpoint."""
        if self._index.earlier.first_save and not self._has_trained:
            with contextlib.suppress(OSError, TypeError, ValueError):
                path = os.fspath(f.name if isinstance(f, io.BufferedReader) else f)
                # A file system's clock is coarser.
                if os.path.getmtime(path) > self._index.earlier.first_save - 2:
                    self.own_checkpoints.append(path)

    @property
    def _protected(self) -> set[str]:
        return set() if self._has_gone_on else set(self._index.earlier.logs)

    def _open_file(self, original: Callable[..., Any], file: Any, mode: Any = "r", *more: Any, **named: Any) -> Any:
        is_writing = isinstance(mode, str) and ("w" in mode or "a" in mode)
        if not is_writing or not isinstance(file, str | os.PathLike) or os.getpid() != self._pid:
            return original(file, mode, *more, **named)
        path = os.path.abspath(os.fsdecode(file))
        if "b" in mode:
            # For a temporary file, ``tempfile`` gives ``open`` only the directory.
            if self.has_later_weights and _is_result(path) and not os.path.isdir(path):
                self._rewritten.append(path)
            if ".tfevents." in os.path.basename(path) and not more:
                # tensorboardX flushes every two minutes, so a kill would take the points of many finished steps.
                named.setdefault("buffering", 0)
            return original(file, mode, *more, **named)
        if path in self._protected and "w" in mode and "opener" not in named and len(more) < 6:
            named["opener"] = lambda name, flags: os.open(name, flags & ~os.O_TRUNC | os.O_APPEND, 0o666)
            with contextlib.suppress(OSError):
                self._spared[path] = os.path.getsize(path)
        opened = original(file, mode, *more, **named)
        with contained():
            self._note_text_file(path, mode, opened)
        return opened

    def _note_text_file(self, path: str, mode: str, opened: Any) -> None:
        if len(self._written) + len(self._appended) < MOST_FILES and stat.S_ISREG(os.fstat(opened.fileno()).st_mode):
            if path in self._sizes or ("w" not in mode and path in self._written):
                self._grown.add(path)
            else:
                (self._written if "w" in mode else self._appended).add(path)
            self._open[path] = opened

    def _make_directory(self, original: Callable[..., Any], path: Any, *more: Any, **named: Any) -> None:
        original(path, *more, **named)
        if not self._has_trained and isinstance(path, str | os.PathLike) and len(self._directories) < MOST_FILES:
            with contained():
                self._directories += filter(_is_result, [os.path.abspath(os.fsdecode(path))])

    def _rename(self, original: Callable[..., Any], *paths: Any, **named: Any) -> None:
        """A checkpoint with later weights does not replace the right one by way of a temporary name either."""
        if self._rewritten and len(paths) == 2 and not named:
            source, target = map(os.path.abspath, paths)
            if source in self._rewritten and self.has_later_weights and os.path.isfile(target):
                self._rewritten = [path for path in self._rewritten if path != source]
                os.unlink(source, dir_fd=None)
                return
        original(*paths, **named)

    def _remove(self, original: Callable[..., Any], path: Any, *more: Any, **named: Any) -> None:
        """A repeated step may remove an old checkpoint a second time, which must be no error."""
        with contained():
            if self._note_removal(path, named):
                return
        original(path, *more, **named)

    def _note_removal(self, path: Any, named: Mapping[str, Any]) -> bool:
        """Returns whether an earlier process has made it already."""
        is_plain = isinstance(path, str | os.PathLike) and "dir_fd" not in named
        is_in_loop = self._in_loop == (os.getpid(), threading.get_ident())
        if is_plain and is_in_loop and _is_result(whole := os.path.abspath(os.fsdecode(path))):
            earlier, own = self._index.earlier, self._index.own
            if not os.path.lexists(whole) and whole in earlier.removed:
                earlier.removed.remove(whole)
                return True
            if os.path.lexists(whole) and whole not in own.removed:
                own.removed = [*own.removed, whole][-MOST_FILES:]
                self._index.write()
        return False

    def begin_training(self) -> None:
        """Names a directory that has taken the place of the first process's, as one with the time in its name does."""
        self._in_loop = os.getpid(), threading.get_ident()
        if self._has_trained:
            return
        self._has_trained, first = True, self._index.own.directories
        if not self._index.earlier.trainings:
            first += self._directories
        for new in self._directories if self._index.earlier.trainings else ():
            if old := [path for path in first if os.path.dirname(path) == os.path.dirname(new) and path != new]:
                tell_user(f"the script has begun again, and writes to {new}. Its earlier output is in {old[-1]}")

    def start_over(self) -> None:
        """Call it when the first training has found no state. The logs then lose what their "w" would have removed."""
        for path, size in self._spared.items():
            with contextlib.suppress(OSError, ValueError), io.FileIO(path, "r+") as log:
                self._flush(path)
                log.seek(size)
                log.truncate(os.pwrite(log.fileno(), log.readall(), 0))
        self._has_gone_on = True
        if self.own_checkpoints:
            tell_user(
                f"the failure came before the first snapshot, and the script has loaded {self.own_checkpoints[0]}, "
                "which it had saved before that. Unless that checkpoint is complete, with the RNG state, the result "
                "differs from that of an undisturbed run"
            )

    def end_training(self) -> None:
        """Call it when the outermost loop is left."""
        self._in_loop, self.has_later_weights, self.is_training = None, False, False

    def sizes(self) -> dict[str, int]:
        """The value of ``Metadata.logs``. What the script has written is in the files afterwards."""
        # Another thread may open a log meanwhile, which items() would not survive.
        are_open = {known.key for known in self._open.valuerefs() if (file := known()) and not file.closed}
        for path in are_open - self._written:
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
        are_open &= self._written
        for path in self._grown | are_open | self._were_open:
            self._sizes.pop(path, None)
            # A failing log never ends the training.
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                self._sizes[path] = os.path.getsize(path)
        self._were_open = are_open
        if new := sorted(self._sizes.keys() - set(self._index.own.logs)):
            self._index.own.logs = [*self._index.own.logs, *new][-MOST_FILES:]
            self._index.write()
        return dict(self._sizes)

    def go_on(self, sizes: Mapping[str, int] | None) -> None:
        """Call it when a training goes on. With the sizes of the newest snapshot, the repeated lines are removed."""
        self.has_later_weights = False
        if self._rewritten:
            names, self._rewritten = some(list(dict.fromkeys(self._rewritten)), ", "), []
            tell_user(f"code that has run again with later weights than the first time has written {names}")
        if sizes is None:
            return
        logs = self._protected & self._written
        for path in logs:
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                if os.path.getsize(path) >= sizes.get(path, float("inf")):
                    os.truncate(path, sizes[path])
                if (file := self._open.get(path)) and not file.closed and "a" not in file.mode:
                    fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) & ~os.O_APPEND)
                    file.seek(0, os.SEEK_END)
        self._sizes |= {path: sizes[path] for path in sizes.keys() & self._written}
        self._has_gone_on = True
        if appended := sorted(filter(_is_result, self._appended | (logs - sizes.keys()))):
            tell_user(f"the script has begun again, so {some(appended, ', ')} may have some lines twice")

    def _flush(self, path: str) -> None:
        if (file := self._open.get(path)) and not file.closed:
            file.flush()


class _Hook:
    """Stands for a builtin function. Unlike a function of Python, it does not become a method in a class."""

    def __init__(self, original: Callable[..., Any], hook: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._call = functools.partial(hook, original)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        return self._call(*arguments, **named)

    def __reduce__(self) -> str:
        return self.__name__  # type: ignore[attr-defined, no-any-return]


def _is_result(path: str) -> bool:
    """Whether a path may be one of the user's outputs, and is no cache or temporary file."""
    # The first call of gettempdir() removes a file while it holds a lock, so the hooks would deadlock with that call.
    temporary = (tempfile.tempdir, *map(os.environ.get, ("TMPDIR", "TEMP", "TMP")), "/tmp")
    is_temporary = os.path.dirname(path) in map(os.path.abspath, filter(None, temporary)) or "torchinductor" in path
    own = os.path.relpath(path).split(os.sep)
    return (
        not is_temporary
        and not any(part.startswith(("_", ".")) and part != ".." for part in own)
        and "/dev/" not in path
    )


FILES = ScriptFiles()
