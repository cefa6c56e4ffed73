"""Intercepts the script's calls to Python's and torch's file functions, and lets `Outputs` decide what they do.

``stat``, ``listdir`` and ``scandir`` are intercepted only in a process that reruns the script's setup code.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import itertools
import os
import shutil
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any, Self

from seamark._auto.files.aside import discard
from seamark._auto.files.journal import NO_OUTPUT
from seamark._auto.hooks import own_saves
from seamark._auto.record.events import Kind
from seamark._auto.record.fingerprint import CONFIGURATIONS, LARGEST_SOURCE, MOST_SOURCES
from seamark._auto.run.script_run import RUN
from seamark._base.patching import patch, patch_all
from seamark._base.system_calls import memfd_create
from seamark._base.user_code import has_hooks
from seamark._worker.activity.steps import STEPS

Original = Callable[..., Any]

WITH_OWN_FILES = (
    "tempfile", "filelock", "wandb", "mlflow", "huggingface_hub", "datasets", "triton", "numba", "torch._inductor",
    "torch._dynamo", "torch.hub", "torch.utils.cpp_extension", "torch.distributed.elastic", "matplotlib.font_manager",
    "importlib",
)  # fmt: skip
"""Modules whose file operations are not intercepted, because they keep caches or stores of their own."""
WRAPPERS = ("save_unless_protected", "load_first_version")
DEEPEST = 24
HIDDEN = "The run has written this file after its setup code, so --auto-resume hides it until training resumes"
STATES = (".pt", ".pth", ".ckpt", ".safetensors", ".pkl", ".npz", ".tar", ".bin", ".distcp")

_installed: list[object] = []


def install() -> None:
    """Installs the file hooks. Call it before the script starts, and again whenever the run is reopened."""
    hooks: list[tuple[Any, str, Callable[..., Any]]] = [
        (io, "open", _open), (os, "open", _open_descriptor), (os, "mkdir", _make_directory), (os, "symlink", _symlink),
        (os, "remove", _remove), (os, "unlink", _remove), (os, "rmdir", _remove), (shutil, "rmtree", _remove),
        (os, "rename", _rename), (os, "replace", _rename),
    ]  # fmt: skip
    if RUN.outputs.is_replaying:
        hooks += [(os, "stat", _stat), (os, "lstat", _stat), (os, "listdir", _list), (os, "scandir", _scan)]
    hooks = [each for each in hooks if each not in _installed]
    _installed.extend(hooks)
    patch_all([(module, name, functools.partial(hook, getattr(module, name))) for module, name, hook in hooks])
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        supported.update(new for module, name, _ in hooks if (new := getattr(module, name)).__wrapped__ in supported)


def watch_saves(owner: Any, name: str, path_name: str) -> None:
    """Hooks a function that writes a checkpoint without Python's ``open``. Its second argument is the path."""
    save = getattr(owner, name)

    def save_unless_protected(*arguments: Any, **named: Any) -> Any:
        given, outputs = arguments[1] if len(arguments) > 1 else named.get(path_name), RUN.outputs
        # pickle calls torch.save for each tensor, with a buffer.
        if RUN.is_in_custom_loop and not isinstance(given, io.BytesIO):
            STEPS.note_save()
        if path := path_of_script(given):
            outputs.make_again(path)
            if outputs.is_protected(path, is_checkpoint=True):
                return None
            outputs.first_reads.before_change(path, is_in_place=True)
            outputs.add(path, "checkpoint", is_new=not os.path.lexists(path))
            return own_saves.save_with_room(path, lambda: save(*arguments, **named))
        if isinstance(given, io.BufferedWriter) and (path := path_of_script(given.name)):
            own_saves.make_room(path)
        return save(*arguments, **named)

    patch(owner, name, save_unless_protected)


def watch_loads(owner: Any, name: str, path_name: str) -> None:
    """Hooks a function that reads a checkpoint, perhaps without Python's ``open``. Its first argument is the path."""
    load = getattr(owner, name)

    def load_first_version(*arguments: Any, **named: Any) -> Any:
        given, outputs = arguments[0] if arguments else named.get(path_name), RUN.outputs
        is_open, is_watched = (
            isinstance(given, io.BufferedReader),
            outputs.is_replaying or not outputs.stage.is_training,
        )
        if is_watched and (path := path_of_script(getattr(given, "name", "") if is_open else given)):
            if not is_open and (kept := outputs.first_version(path)):
                named.pop(path_name, None)
                return load(kept, *arguments[1:], **named)
            RUN.before_read(path)
            outputs.before_load(path)
        elif not is_open and _last_part(given) in outputs.own_names and outputs.is_own(path := path_of_script(given)):
            outputs.writers.before_step_reads(path)
        return load(*arguments, **named)

    patch(owner, name, load_first_version)


def path_of_script(given: Any, *, follows: bool = True) -> str:
    """Returns the real path of a hook's argument, or an empty string if the run ignores this call.

    Call it directly from the hook, because it inspects the stack.
    """
    if not isinstance(given, str | os.PathLike) or not RUN.outputs.is_on or os.getpid() != RUN.pid:
        return ""
    is_direct = True
    for frame, _ in itertools.islice(traceback.walk_stack(sys._getframe(2)), DEEPEST):
        module = str(frame.f_globals.get("__name__"))
        if has_hooks(frame.f_code.co_filename):
            break
        is_wrapper = module == "seamark._base.patching" or frame.f_code.co_name in WRAPPERS
        if module.startswith(WITH_OWN_FILES) or (is_direct and module.startswith("seamark") and not is_wrapper):
            return ""
        is_direct &= is_wrapper or module.partition(".")[0] in sys.stdlib_module_names
    with contextlib.suppress(OSError, ValueError):
        parent, name = os.path.split(os.fsdecode(given).rstrip("/"))
        path = os.path.normpath(os.path.join(os.path.realpath(parent), name))
        if not NO_OUTPUT.search(path):
            return os.path.realpath(path) if follows and os.path.islink(path) else path
    return ""


def _last_part(path: Any) -> str:
    return str(path).rstrip("/").rpartition("/")[2]


# --- reading -----------------------------------------------------------------------------------------------


def _stat(original: Original, path: Any, **named: Any) -> Any:
    is_candidate = (names := RUN.outputs.hidden_names) and _last_part(path) in names and named.get("dir_fd") is None
    if is_candidate and RUN.outputs.is_hidden(path_of_script(path, follows=False)):
        raise FileNotFoundError(errno.ENOENT, HIDDEN, path)
    return original(path, **named)


def _list(original: Original, path: Any = ".") -> Any:
    names = original(path)
    if _may_hide(names) and (directory := path_of_script(path)):
        hidden = RUN.outputs.hidden_in(directory, names)
        return [name for name in names if name not in hidden]
    return names


def _scan(original: Original, path: Any = ".") -> Any:
    if RUN.outputs.hidden_names and (directory := path_of_script(path)) and RUN.outputs.journal.has(directory):
        entries = list(original(path))
        hidden = RUN.outputs.hidden_in(directory, [entry.name for entry in entries])
        return _Entries(entry for entry in entries if entry.name not in hidden)
    return original(path)


def _may_hide(names: list[Any]) -> bool:
    hidden = RUN.outputs.hidden_names
    return bool(hidden) and ("_seamark" in names or not hidden.isdisjoint(names))


class _Entries(contextlib.ExitStack):
    """A replacement for the iterator of ``os.scandir`` that also supports ``close`` and the ``with`` statement."""

    def __init__(self, entries: Iterator[Any]) -> None:
        super().__init__()
        self._entries = entries

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._entries)


def _may_concern_run(name: str) -> bool:
    """Whether a file name may be an output or a configuration file.

    The check is cheap, because setup code may open every file of a dataset.
    """
    return name in RUN.outputs.own_names or (
        name.endswith(CONFIGURATIONS) and len(RUN.sources.checksums) < MOST_SOURCES
    )


def _before_read(path: str, given: Any) -> None:
    RUN.before_read(path)
    if RUN.outputs.is_hidden(path):
        raise FileNotFoundError(errno.ENOENT, HIDDEN, given)
    if RUN.outputs.is_own(path):
        # A script may read the copy of its configuration back.
        if not path.endswith((".yaml", ".yml")):
            RUN.outputs.add_input(path)
    elif path.endswith(CONFIGURATIONS) and os.path.isfile(path):
        with contextlib.suppress(OSError), io.FileIO(path) as file:
            RUN.add_source(path, file.read(LARGEST_SOURCE))


# --- writing -----------------------------------------------------------------------------------------------


def _open(original: Original, file: Any, mode: Any = "r", *more: Any, **named: Any) -> Any:
    outputs = RUN.outputs
    if sys._getframe(1).f_globals.get("__name__") == "numpy._core.memmap":
        if "+" in mode and (path := path_of_script(file)):
            outputs.writers.before_update(path, "mapped", empties="w" in mode)
        return original(file, mode, *more, **named)
    if not isinstance(mode, str) or "r" in mode:
        if "+" in str(mode):
            if _last_part(file) in outputs.own_names and (path := path_of_script(file)):
                outputs.seals.before_write(path)
                outputs.writers.before_update(path, "reopened", empties=False)
        elif outputs.stage.is_training:
            if _last_part(file) in outputs.own_names and outputs.is_own(path := path_of_script(file)):
                outputs.writers.before_step_reads(path)
        elif _may_concern_run(_last_part(file)) and (path := path_of_script(file)):
            _before_read(path, file)
            file = outputs.first_version(path) or file
        return original(file, mode, *more, **named)
    if "opener" in named or len(more) > 5 or not (path := path_of_script(file)):
        outputs.writers.ignore(file)
        return original(file, mode, *more, **named)

    kind: Kind = "text" if "b" not in mode else "checkpoint" if path.endswith(STATES) else "binary"
    if ".tfevents." in path and not more:
        # tensorboardX flushes every two minutes, so a kill would take the points of many finished steps.
        named.setdefault("buffering", 0)
    if kind == "text" and outputs.link_to_first(path, kind):
        path = outputs.links[path]
    mode = mode.replace("x", "w") if outputs.is_hidden(path) else mode
    outputs.make_again(path)
    # A library's binary stream, such as gzip's, can't be continued at any byte.
    is_plain = has_hooks(sys._getframe(1).f_code.co_filename) and threading.current_thread().name == "MainThread"
    # fsspec opens all files as binary. A trainer's integration looks after that trainer's tables.
    is_table = path.endswith(".csv") and RUN.is_in_custom_loop
    may_be_log = kind == "text" or is_table or is_plain
    is_table_of_trainer = path.endswith(".csv") and not may_be_log
    if ".tfevents." not in path and not is_table_of_trainer:
        outputs.writers.before_write(path, kind, appends="a" in mode, may_be_log=may_be_log)
    if outputs.is_replaying and may_be_log and ("a" in mode or outputs.journal.is_log(path)):
        outputs.logs.spare(path)
        named["opener"] = lambda name, flags: os.open(name, flags & ~os.O_TRUNC | os.O_APPEND, 0o666)
    elif "w" in mode and outputs.is_protected(path, is_checkpoint=kind == "checkpoint"):
        return outputs.divert(path, lambda opener: original(file, mode, *more, **named, opener=opener))
    elif "w" in mode and path.endswith(".json"):
        # A file that a set-up writes again and again has its progress.
        outputs.add_input(path)
    if "w" in mode:
        outputs.first_reads.before_change(path, is_in_place=True)
    if kind == "checkpoint":
        own_saves.make_room(path)
    is_new, opened = not os.path.lexists(path), original(file, mode, *more, **named)
    outputs.add(path, "text" if ".tfevents." in path else kind, is_new=is_new)
    if may_be_log:
        outputs.logs.add_file(path, mode, opened, is_new=is_new)
    return opened


def _open_descriptor(original: Original, path: Any, flags: int, *more: Any, **named: Any) -> Any:
    writes = flags & (os.O_CREAT | os.O_TRUNC) and not flags & os.O_APPEND and named.get("dir_fd") is None
    if not writes or not (real := path_of_script(path)):
        if writes:
            RUN.outputs.writers.ignore(path)
        return original(path, flags, *more, **named)
    if RUN.outputs.is_hidden(real):
        flags &= ~os.O_EXCL
    RUN.outputs.make_again(real)
    if flags & os.O_TRUNC and RUN.outputs.stage.is_training and RUN.outputs.is_protected(real):
        return memfd_create("discarded")
    is_new, descriptor = not os.path.lexists(real), original(path, flags, *more, **named)
    RUN.outputs.add(real, "text", is_new=is_new)
    RUN.outputs.writers.streams.note_descriptor(real)
    return descriptor


def _make_directory(original: Original, path: Any, *more: Any, **named: Any) -> None:
    outputs, real = RUN.outputs, path_of_script(path, follows=False) if named.get("dir_fd") is None else ""
    if real and outputs.link_to_first(real, "directory"):
        return
    is_again = real and outputs.make_again(real)
    if outputs.is_link(real):
        outputs.make_again(os.path.realpath(real))
    # In a repeated step, an empty directory may be the script's sign that it has been here.
    if not (is_again and os.path.isdir(real) and (outputs.is_replaying or os.listdir(real))):
        original(path, *more, **named)
        if real:
            outputs.add(real, "directory", is_new=True)


def _symlink(original: Original, src: Any, dst: Any, *more: Any, **named: Any) -> None:
    path = path_of_script(dst, follows=False) if named.get("dir_fd") is None else ""
    if not (path and RUN.outputs.make_again(path) and RUN.outputs.is_replaying and os.path.islink(path)):
        original(src, dst, *more, **named)
        if path:
            RUN.outputs.add(path, "text", is_new=True)


def _remove(original: Original, path: Any, *more: Any, **named: Any) -> None:
    if real := path_of_script(path, follows=False) if named.get("dir_fd") is None else "":
        if RUN.outputs.is_link(real):
            path = real = os.path.realpath(real)
        if RUN.outputs.remove_for_setup(real) or RUN.outputs.must_stay(real) or RUN.outputs.before_removal(real):
            return
    original(path, *more, **named)


def _rename(original: Original, src: Any, dst: Any, **named: Any) -> None:
    outputs, source, target = RUN.outputs, path_of_script(src, follows=False), path_of_script(dst, follows=False)
    if named or not source or not target:
        original(src, dst, **named)
        return
    if outputs.is_link(source):
        src = source = os.path.realpath(source)
    outputs.make_again(target)
    is_done = outputs.stage > 0 and source in outputs.journal.first and target in outputs.journal.first
    if outputs.must_stay(source) or (is_done and not os.path.lexists(source) and os.path.lexists(target)):
        return
    kind: Kind = "directory" if os.path.isdir(source) else "checkpoint" if target.endswith(STATES) else "binary"
    if outputs.is_protected(target, is_checkpoint=kind != "binary") and outputs.is_fresh(source):
        discard(source)
        return
    is_new = not os.path.lexists(target)
    for path in (source, target):
        outputs.before_leaving(path)
    original(src, dst)
    outputs.add(target, kind, is_new=is_new, is_renamed=True)
