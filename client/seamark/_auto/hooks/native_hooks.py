"""Tells the run about the files that SQLite, h5py, pyarrow and NumPy open without the hook of Python's ``open``."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

from seamark._auto.files.classifying import decide
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.policy import Action, Operation
from seamark._auto.hooks.callers import note_unwatched, path_of_script
from seamark._auto.phases import IN_LOOP
from seamark._auto.run.script_run import current_run
from seamark._base.after_import import AfterImport
from seamark._base.files import UNFINISHED
from seamark._base.patching import before_call, patch
from seamark._base.user_code import has_hooks

FACTORY_POSITION = 6
"""The position of ``factory`` among the arguments of ``sqlite3.connect``."""
AFTER_CLOSE = "_seamark_after_close"


def install() -> None:
    """Patches the functions of these libraries that open files, when they are imported."""
    AfterImport("sqlite3", _patch_sqlite).install()
    AfterImport("h5py", _patch_h5py).install()
    AfterImport("pyarrow.parquet", _patch_parquet).install()
    AfterImport("numpy.lib._datasource", _patch_numpy).install()


def _patch_sqlite() -> None:
    original = (module := sys.modules["sqlite3"]).connect

    def connect(*arguments: Any, **named: Any) -> Any:
        given = arguments[0] if arguments else named.get("database")
        # The database of a library, such as an Optuna study, also has other runs.
        is_file = _is_of_script(sys._getframe(1)) and not str(given).startswith((":memory:", "file:"))
        run = current_run()
        if run and is_file and given and (path := path_of_script(run, given, writes=True)):
            run.outputs.writers.before_update(path, "database", empties=False)
            run.outputs.note_sighting(path, "opened")
            if len(arguments) < FACTORY_POSITION and "factory" not in named:
                return original(*arguments, factory=run.outputs.writers.updates.connection_class(path), **named)
            run.outputs.writers.updates.lose_track(path)
        elif run:
            name = str(given).partition("?")[0]
            run.outputs.writers.ignore(name)
            note_unwatched(run, name.removeprefix("file:"))
        return original(*arguments, **named)

    patch(module, "connect", connect)


def _is_of_script(frame: FrameType) -> bool:
    """Whether a frame has the user's code, or that of an installed module that is run as a program and not imported."""
    module = frame.f_globals.get("__name__")
    return has_hooks(frame.f_code.co_filename) or module == "__main__" or module not in sys.modules


@contextlib.contextmanager
def _creating(outputs: Outputs, path: str, given: Any) -> Iterator[Any]:
    """Surrounds a call in which compiled code creates or empties the file ``given``, and yields the name for it."""
    outputs.note_native_write(path)
    outputs.make_again(path)
    if decide(outputs, Operation.WRITE, path) is Action.DIVERT:
        scratch = Path(path).with_name(UNFINISHED + os.urandom(8).hex())
        try:
            yield str(scratch)
        finally:
            scratch.unlink(missing_ok=True)
        return
    is_new = not os.path.lexists(path)
    yield given
    if outputs.position.stage and os.path.lexists(path):
        outputs.add(path, "binary", is_new=is_new)


def _patch_h5py() -> None:
    # Python also imports a directory of data that has the name of the library.
    with contextlib.suppress(AttributeError):
        kind = sys.modules["h5py"].File
        original = kind.__init__

        def open_file(file: Any, name: Any, mode: Any = "r", *more: Any, **named: Any) -> None:
            run = current_run()
            around: contextlib.AbstractContextManager[Any] = contextlib.nullcontext(name)
            if run and mode not in ("r", None) and (path := path_of_script(run, name, writes=True)):
                run.outputs.writers.before_update(path, "reopened", empties=mode not in ("a", "r+"))
                vars(file)[AFTER_CLOSE] = functools.partial(run.outputs.writers.updates.after_close, path)
                if mode in ("a", "r+") and os.path.lexists(path):
                    # Many libraries open a dataset for writing, and never change it.
                    run.outputs.note_sighting(path, "opened")
                else:
                    around = _creating(run.outputs, path, name)
            elif run and mode not in ("r", None):
                note_unwatched(run, name)
            elif run:
                run.note_input(name)
            with around as target:
                original(file, target, mode, *more, **named)

        def close_file(file: Any) -> None:
            original_close(file)
            vars(file).pop(AFTER_CLOSE, bool)()

        original_close = kind.close
        patch(kind, "__init__", open_file)
        patch(kind, "close", close_file)


def _patch_parquet() -> None:
    original = (kind := sys.modules["pyarrow.parquet"].ParquetWriter).__init__

    def open_file(writer: Any, where: Any, *more: Any, **named: Any) -> None:
        run = current_run()
        around: contextlib.AbstractContextManager[Any] = contextlib.nullcontext(where)
        if run and (path := path_of_script(run, where, writes=True)):
            around = _creating(run.outputs, path, where)
            if run.position.phase in IN_LOOP:
                run.outputs.writers.rewrites.before_write(path)
        elif run:
            note_unwatched(run, where)
        with around as target:
            original(writer, target, *more, **named)

    patch(kind, "__init__", open_file)
    before_call(sys.modules["pyarrow.parquet"], "read_table", _note_input)


def _patch_numpy() -> None:
    # loadtxt and genfromtxt call the original ``open``, which NumPy has kept since its import.
    before_call(sys.modules["numpy.lib._datasource"], "open", _note_input)


def _note_input(*arguments: Any, **named: Any) -> None:
    if run := current_run():
        run.note_input(arguments[0] if arguments else named.get("source"))
