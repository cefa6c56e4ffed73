"""Intercepts the script's calls to Python's and torch's file functions, and does what the policy says.

``stat``, ``access``, ``listdir`` and ``scandir`` are intercepted only in a process that reruns the script's setup code.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Self

from seamark._auto.files import spelling
from seamark._auto.files.aside import discard
from seamark._auto.files.classifying import decide
from seamark._auto.files.journal import Journal
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.policy import Action, FileKind, Operation, action_for
from seamark._auto.hooks import own_saves, workers
from seamark._auto.hooks.callers import TRACKERS, note_unwatched, opener_at, path_of_fork, path_of_script
from seamark._auto.phases import IN_LOOP, NEW_LOOP, REPLAY
from seamark._auto.record.events import Kind
from seamark._auto.record.fingerprint import CONFIGURATIONS, LARGEST_SOURCE, MOST_SOURCES
from seamark._auto.record.input_files import is_data
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._auto.sync import disks
from seamark._base import kept_sources
from seamark._base.patching import patch, redirect, reserve
from seamark._base.system_calls import memfd_create
from seamark._base.user_code import has_hooks
from seamark._worker.activity.steps import STEPS

Original = Callable[..., Any]

HIDDEN = "The run has written this file after its setup code, so --auto-resume hides it until training resumes"
STATES = (".pt", ".pth", ".ckpt", ".safetensors", ".pkl", ".npz", ".tar", ".bin", ".distcp")
COPIERS = ("seamark", "shutil", "tarfile", "zipfile", "tokenize", "git.", *TRACKERS)
"""Modules that read files without training on them, as for a backup of the project."""


@functools.cache
def prepare() -> list[tuple[Any, Callable[..., Any]]]:
    """Reserves the functions that `install` hooks, and returns each replacement with its hook.

    A spare process imports the script's packages before there is a run, and these must not keep the originals.
    """
    hooks: dict[tuple[Any, str], Callable[..., Any]] = {
        (io, "open"): _open, (os, "open"): _open_descriptor, (os, "mkdir"): _make_directory, (os, "symlink"): _symlink,
        (os, "remove"): _remove, (os, "unlink"): _remove, (os, "rmdir"): _remove, (shutil, "rmtree"): _remove,
        (os, "rename"): _rename, (os, "replace"): _rename, (os, "link"): _link,
        (os, "stat"): _stat, (os, "lstat"): _stat, (os, "access"): _access,
        (os, "listdir"): _list, (os, "scandir"): _scan,
    }  # fmt: skip
    replacements = reserve(list(hooks))
    for supported in (os.supports_dir_fd, os.supports_effective_ids, os.supports_fd, os.supports_follow_symlinks):
        supported.update(new for new in replacements if new.__wrapped__ in supported)
    os.register_at_fork(after_in_child=_disown_files)
    return list(zip(replacements, hooks.values(), strict=True))


def install(run: ScriptRun) -> None:
    """Turns the file hooks on. Call it before the script starts, and again whenever the run is reopened."""
    for replacement, hook in prepare():
        if run.position.phase in REPLAY or hook not in (_stat, _access, _list, _scan):
            redirect(replacement, functools.partial(hook, run))


def _disown_files() -> None:
    if (run := current_run()) and run.travel:
        disks.disown_inherited_files()


def watch_saves(owner: Any, name: str, path_name: str) -> None:
    """Hooks a function that writes a checkpoint without Python's ``open``. Its second argument is the path."""
    save = getattr(owner, name)

    def save_unless_protected(*arguments: Any, **named: Any) -> Any:
        given = arguments[1] if len(arguments) > 1 else named.get(path_name)
        run = current_run()
        # pickle calls torch.save for each tensor, with a buffer.
        if run is None or isinstance(given, io.BytesIO):
            return save(*arguments, **named)
        if run.is_in_custom_loop:
            STEPS.note_save()
        if path := path_of_script(run, given, writes=True):
            run.outputs.make_again(path)
            if decide(run.outputs, Operation.SAVE, path) is Action.DIVERT:
                return None
            run.outputs.first_reads.before_change(path, is_in_place=True)
            run.outputs.add(path, "checkpoint", is_new=not os.path.lexists(path))
            run.outputs.note_sighting(path)
            return own_saves.save_with_room(run, path, lambda: save(*arguments, **named))
        note_unwatched(run, given)
        if isinstance(given, io.BufferedWriter) and (path := path_of_script(run, given.name)):
            own_saves.make_room(run, path)
        return save(*arguments, **named)

    patch(owner, name, save_unless_protected)


def watch_loads(owner: Any, name: str, path_name: str) -> None:
    """Hooks a function that reads a checkpoint, perhaps without Python's ``open``. Its first argument is the path."""
    load = getattr(owner, name)

    def load_first_version(*arguments: Any, **named: Any) -> Any:
        given = arguments[0] if arguments else named.get(path_name)
        run = current_run()
        if run is None:
            return load(*arguments, **named)
        outputs = run.outputs
        is_open = isinstance(given, io.BufferedReader)
        if run.position.phase in NEW_LOOP:
            if not is_open and _last_part(given) in outputs.own_names:
                _before_step_reads(outputs, path_of_script(run, given))
        elif path := path_of_script(run, getattr(given, "name", "") if is_open else given):
            reads_first = not is_open and decide(outputs, Operation.LOAD, path) is Action.READ_FIRST
            if reads_first and (kept := outputs.first_version(path, is_checkpoint=True)):
                named.pop(path_name, None)
                return load(kept, *arguments[1:], **named)
            run.before_read(path)
            outputs.before_load(path)
            run.inputs.add(path)
            if not os.path.exists(path):
                run.sources.note_missed(path)
        return load(*arguments, **named)

    patch(owner, name, load_first_version)


def _last_part(path: Any) -> str:
    return str(path).rstrip("/").rpartition("/")[2]


# --- reading -----------------------------------------------------------------------------------------------


def _stat(run: ScriptRun, original: Original, path: Any, **named: Any) -> Any:
    if _may_be_hidden(run, path, named) and _is_hidden(run, path_of_script(run, path, follows=False)):
        raise FileNotFoundError(errno.ENOENT, HIDDEN, path)
    return original(path, **named)


def _access(run: ScriptRun, original: Original, path: Any, *more: Any, **named: Any) -> Any:
    if _may_be_hidden(run, path, named) and _is_hidden(run, path_of_script(run, path, follows=False)):
        return False
    return original(path, *more, **named)


def _may_be_hidden(run: ScriptRun, path: Any, named: dict[str, Any]) -> bool:
    names = run.outputs.hidden.names
    return bool(names) and _last_part(path) in names and named.get("dir_fd") is None


def _is_hidden(run: ScriptRun, path: str) -> bool:
    return decide(run.outputs, Operation.LOOK, path) is Action.HIDE


def _list(run: ScriptRun, original: Original, path: Any = ".") -> Any:
    names = original(path)
    hidden = run.outputs.hidden.names
    may_hide = hidden and ("_seamark" in names or not hidden.isdisjoint(names))
    if may_hide and (directory := path_of_script(run, path)):
        omitted = _omitted(run.outputs, directory, names)
        return [name for name in names if name not in omitted]
    return names


def _scan(run: ScriptRun, original: Original, path: Any = ".") -> Any:
    if run.outputs.hidden.names and (directory := path_of_script(run, path)) and run.outputs.journal.has(directory):
        entries = list(original(path))
        omitted = _omitted(run.outputs, directory, [entry.name for entry in entries])
        return _Entries(entry for entry in entries if entry.name not in omitted)
    return original(path)


def _omitted(outputs: Outputs, directory: str, names: list[str]) -> set[str]:
    """Returns the names that a listing leaves out. They are classified together, which reads the record only once."""
    action = action_for(outputs.position.phase, lambda kind: kind is FileKind.FUTURE, Operation.LIST)
    return outputs.hidden.in_listing(directory, names) if action is Action.HIDE else set()


class _Entries(contextlib.ExitStack):
    """A replacement for the iterator of ``os.scandir`` that also supports ``close`` and the ``with`` statement."""

    def __init__(self, entries: Iterator[Any]) -> None:
        super().__init__()
        self._entries = entries

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._entries)


def _may_concern_run(run: ScriptRun, name: str) -> bool:
    """Whether a file name may be an output or a configuration file.

    The check is cheap, because setup code may open every file of a dataset.
    """
    is_source = name.endswith(CONFIGURATIONS) and len(run.sources.checksums) < MOST_SOURCES
    return is_source or name in run.outputs.own_names


def _before_step_reads(outputs: Outputs, path: str) -> None:
    if outputs.is_own(path):
        outputs.before_step_reads(path)


def _file_to_read(run: ScriptRun, path: str, given: Any) -> Any:
    """Returns what code outside of a training loop opens if it reads ``given``, which the run knows as ``path``."""
    outputs = run.outputs
    run.before_read(path)
    action = decide(outputs, Operation.READ, path)
    if action is Action.HIDE:
        raise FileNotFoundError(errno.ENOENT, HIDDEN, given)
    if outputs.is_own(path):
        # A script may read the copy of its configuration back.
        if not path.endswith((".yaml", ".yml")):
            outputs.add_input(path)
    elif path.endswith(CONFIGURATIONS) and not is_data(path):
        return _configuration_to_read(run, path) or given
    if action is Action.READ_FIRST:
        return outputs.first_version(path) or given
    return given


def _configuration_to_read(run: ScriptRun, path: str) -> str:
    """Notes a configuration file. Returns the job's copy of it if the user has edited it, otherwise an empty string."""
    copy = kept_sources.copy_for(path)
    # A script that resumes by itself may keep its progress in such a file.
    if copy and Journal(run.record.read(), run.record.absolute).has(path):
        return ""
    if os.path.isfile(copy or path):
        with contextlib.suppress(OSError), io.FileIO(copy or path) as file:
            content = file.read(LARGEST_SOURCE + 1)
            kept_sources.keep(path, content)
            run.add_source(os.path.realpath(path), content[:LARGEST_SOURCE])
    if copy:
        kept_sources.name_once(path)
    return copy


# --- writing -----------------------------------------------------------------------------------------------


def _open(run: ScriptRun, original: Original, file: Any, mode: Any = "r", *more: Any, **named: Any) -> Any:
    outputs = run.outputs
    if not run.trainings:
        original = workers.following_appends(original)
    caller = sys._getframe(1).f_globals.get("__name__")
    if caller == "numpy._core.memmap":
        if "+" in mode and (path := path_of_script(run, file, writes=True)):
            outputs.provisional.before_creation(path)
            outputs.writers.before_update(path, "mapped", empties="w" in mode)
            outputs.note_sighting(path, "opened")
        elif "+" not in mode:
            run.note_input(file)
    elif isinstance(mode, str) and "r" not in mode:
        if "opener" not in named and len(more) <= 5 and (path := path_of_script(run, file, writes=True)):
            if ".tfevents." in path and not more:
                # tensorboardX flushes every two minutes, so a kill would take the points of many finished steps.
                named.setdefault("buffering", 0)
            writing = _classify_writing(run, path, mode, sys._getframe(1).f_code.co_filename)
            action = _prepare_writing(run, writing)
            open_file = functools.partial(original, file, writing.mode, *more, **named)
            if action is Action.DIVERT:
                return outputs.divert(writing.path, lambda opener: open_file(opener=opener))
            is_new = not os.path.lexists(writing.path)
            opened = open_file(opener=_appending) if action is Action.APPEND else open_file()
            outputs.add(writing.path, "text" if ".tfevents." in writing.path else writing.kind, is_new=is_new)
            outputs.note_sighting(writing.path, "appended" if "a" in mode else "wrote")
            if writing.may_be_log:
                outputs.logs.add_file(writing.path, writing.mode, opened, is_new=is_new)
            outputs.writers.updates.after_open(writing.path, opened)
            return opened
        outputs.writers.ignore(file)
        note_unwatched(run, file)
        if "a" in mode and "b" not in mode and (path := path_of_fork(run, file)):
            opened = original(file, mode, *more, **named)
            outputs.logs.add_file_of_fork(path, opened)
            return opened
    elif "+" in str(mode):
        note_unwatched(run, file)
        if _last_part(file) in outputs.own_names and (path := path_of_script(run, file)):
            outputs.seals.before_write(path)
            outputs.writers.before_update(path, "reopened", empties=False)
            opened = original(file, mode, *more, **named)
            outputs.writers.updates.after_open(path, opened)
            return opened
    elif run.position.phase in IN_LOOP:
        if _last_part(file) in outputs.own_names:
            _before_step_reads(outputs, path_of_script(run, file))
    else:
        if not opener_at(sys._getframe(1)).startswith(COPIERS):
            run.note_input(file)
        try:
            if _may_concern_run(run, _last_part(file)) and (path := path_of_script(run, file)):
                other = _file_to_read(run, path, file)
                if other is not file and len(more) <= 5:
                    # The file keeps its name, from which a parser may find the files that it includes.
                    named["opener"] = lambda _, flags: os.open(other, flags)
            return original(file, mode, *more, **named)
        except FileNotFoundError:
            run.sources.note_missed(_last_part(file))
            raise
    return original(file, mode, *more, **named)


class _OpenForWriting(NamedTuple):
    """A call of ``open`` with "w", "a" or "x", as it is carried out."""

    path: str
    mode: str
    kind: Kind
    may_be_log: bool


def _classify_writing(run: ScriptRun, path: str, mode: str, caller: str) -> _OpenForWriting:
    """Describes a call of ``open`` from the source file ``caller``. A new name of an earlier output leads to that."""
    outputs = run.outputs
    kind: Kind = "text"
    if "b" in mode:
        kind = "checkpoint" if path.endswith(STATES) else "binary"
    elif decide(outputs, Operation.CREATE, path) is Action.LINK and outputs.link_to_first_attempts_output(path, kind):
        path = outputs.links[path]
        # The link has taken the name.
        mode = mode.replace("x", "w")
    if decide(outputs, Operation.LOOK, path) is Action.HIDE:
        mode = mode.replace("x", "w")
    # A library's binary stream, such as gzip's, can't be continued at any byte.
    is_plain = has_hooks(caller) and threading.current_thread().name == "MainThread"
    # fsspec opens all files as binary. A trainer's integration looks after that trainer's tables.
    is_table = path.endswith(".csv") and run.is_in_custom_loop
    return _OpenForWriting(path, mode, kind, kind == "text" or is_table or is_plain)


def _prepare_writing(run: ScriptRun, writing: _OpenForWriting) -> Action:
    """Asks the policy how the file is opened, and does what has to come before that."""
    outputs = run.outputs
    path, mode, kind, may_be_log = writing
    outputs.make_again(path)
    is_table_of_trainer = path.endswith(".csv") and not may_be_log
    if ".tfevents." not in path and not is_table_of_trainer:
        outputs.writers.before_write(path, kind, appends="a" in mode, may_be_log=may_be_log)
    action = Action.PASS
    if may_be_log:
        action = decide(outputs, Operation.EXTEND if "a" in mode else Operation.REOPEN, path)
    if action is Action.APPEND:
        outputs.logs.spare(path)
    elif "w" in mode:
        if decide(outputs, Operation.SAVE if kind == "checkpoint" else Operation.WRITE, path) is Action.DIVERT:
            return Action.DIVERT
        if path.endswith(".json"):
            # Setup code may keep its progress in a file that it writes again and again.
            outputs.add_input(path)
    if "w" in mode:
        outputs.first_reads.before_change(path, is_in_place=True)
    if kind == "checkpoint":
        own_saves.make_room(run, path)
    return action


def _appending(name: str, flags: int) -> int:
    return os.open(name, flags & ~os.O_TRUNC | os.O_APPEND, 0o666)


def _open_descriptor(run: ScriptRun, original: Original, path: Any, flags: int, *more: Any, **named: Any) -> Any:
    outputs = run.outputs
    writes = flags & (os.O_CREAT | os.O_TRUNC) and not flags & os.O_APPEND and named.get("dir_fd") is None
    real = path_of_script(run, path, writes=True) if writes else ""
    if not real:
        if writes:
            outputs.writers.ignore(path)
            outputs.provisional.before_creation(os.fsdecode(path))
        if flags & os.O_ACCMODE != os.O_RDONLY and named.get("dir_fd") is None:
            note_unwatched(run, path)
        return original(path, flags, *more, **named)
    if decide(outputs, Operation.LOOK, real) is Action.HIDE:
        flags &= ~os.O_EXCL
    outputs.make_again(real)
    if flags & os.O_TRUNC and decide(outputs, Operation.TRUNCATE, real) is Action.DIVERT:
        return memfd_create("discarded")
    is_new = not os.path.lexists(real)
    descriptor = original(path, flags, *more, **named)
    outputs.add(real, "text", is_new=is_new)
    outputs.note_sighting(real)
    outputs.writers.streams.note_descriptor(real)
    return descriptor


def _make_directory(run: ScriptRun, original: Original, path: Any, *more: Any, **named: Any) -> None:
    outputs = run.outputs
    is_plain = named.get("dir_fd") is None
    real = path_of_script(run, path, follows=False, writes=True) if is_plain else ""
    if not real:
        original(path, *more, **named)
        if is_plain:
            note_unwatched(run, path, "made in setup")
        return
    if decide(outputs, Operation.CREATE, real) is Action.LINK and outputs.link_to_first_attempts_output(
        real, "directory"
    ):
        return
    outputs.before_making_folder(real)
    action = decide(outputs, Operation.MAKE_FOLDER, real)
    outputs.hidden.make_again(real)
    if outputs.is_link(real):
        outputs.hidden.make_again(spelling.spelled(real))
    if action is Action.PASS:
        original(path, *more, **named)
        outputs.add(real, "directory", is_new=True)
        outputs.note_sighting(real, "made")


def _symlink(run: ScriptRun, original: Original, src: Any, dst: Any, *more: Any, **named: Any) -> None:
    outputs = run.outputs
    path = path_of_script(run, dst, follows=False, writes=True) if named.get("dir_fd") is None else ""
    if not path:
        original(src, dst, *more, **named)
        if named.get("dir_fd") is None:
            note_unwatched(run, dst, "linked")
        return
    outputs.prepare_write(path)
    action = decide(outputs, Operation.MAKE_LINK, path)
    if action is Action.PASS and decide(outputs, Operation.LOOK, path) is Action.HIDE and os.path.islink(path):
        # A later step has made this link, and the script could not see it to remove it.
        os.unlink(path)
    outputs.hidden.make_again(path)
    if action is Action.PASS:
        original(outputs.lasting_target(path, os.fsdecode(src)), dst, *more, **named)
        outputs.add(path, "text", is_new=True)
        outputs.note_sighting(path, "linked")


def _link(run: ScriptRun, original: Original, src: Any, dst: Any, **named: Any) -> None:
    original(src, dst, **named)
    if named.get("dst_dir_fd") is None and (path := path_of_script(run, dst, follows=False, writes=True)):
        run.outputs.note_sighting(path)


def _remove(run: ScriptRun, original: Original, path: Any, *more: Any, **named: Any) -> None:
    outputs = run.outputs
    real = path_of_script(run, path, follows=False) if named.get("dir_fd") is None else ""
    if outputs.is_link(real):
        path = real = spelling.spelled(real)
    action = decide(outputs, Operation.REMOVE, real) if real else Action.PASS
    if action is Action.SET_ASIDE:
        outputs.writers.updates.set_aside(real)
    elif action is Action.SKIP:
        outputs.skip_removal(real)
    else:
        if real and os.path.lexists(real):
            outputs.before_removal(real)
        original(path, *more, **named)


def _rename(run: ScriptRun, original: Original, src: Any, dst: Any, **named: Any) -> None:
    outputs = run.outputs
    source = path_of_script(run, src, follows=False)
    target = path_of_script(run, dst, follows=False, writes=True)
    if named or not source or not target:
        original(src, dst, **named)
        if not named:
            note_unwatched(run, dst, "linked" if os.path.islink(dst) else "opened")
        return
    if outputs.is_link(source):
        src = source = spelling.spelled(source)
    outputs.make_again(target)
    is_new = not os.path.lexists(target)
    replaces_output = not is_new and target in outputs.journal.first
    if decide(outputs, Operation.REPLACE if replaces_output else Operation.RENAME, source) is Action.SKIP:
        return
    kind: Kind = "checkpoint" if target.endswith(STATES) else "binary"
    if os.path.isdir(source) and not os.path.islink(source):
        kind = "directory"
    action = decide(outputs, Operation.WRITE if kind == "binary" else Operation.SAVE, target)
    if action is Action.DIVERT and outputs.is_fresh(source):
        discard(source)
        return
    outputs.before_rename(source, target)
    original(src, dst)
    outputs.add(target, kind, is_new=is_new, is_renamed=True)
    if os.path.islink(target):
        outputs.note_sighting(target, "linked")
    else:
        outputs.note_sighting(target, "made" if kind == "directory" else "wrote")
