"""Finds out whose call a file hook has got: the script's, that of a library with files of its own, or Seamark's."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Any

from seamark._auto.files import spelling
from seamark._auto.files.journal import NO_OUTPUT, ancestors
from seamark._auto.files.write_log import Sighting
from seamark._auto.record import outside
from seamark._auto.run.script_run import ScriptRun
from seamark._base.user_code import has_hooks
from seamark._worker.host import launched

TRACKERS = ("wandb", "mlflow", "swanlab", "comet_ml", "clearml", "aim.")
"""Modules that continue their own files at a resume, or begin others. These still belong to the run."""
WITH_CACHES = (
    "tempfile", "filelock", "huggingface_hub", "datasets", "triton", "numba", "torch._inductor", "torch._dynamo",
    "torch.hub", "torch.utils.cpp_extension", "torch.distributed.elastic", "matplotlib.font_manager", "importlib",
)  # fmt: skip
"""Modules whose files are no outputs."""
WRAPPERS = ("save_unless_protected", "load_first_version")
DEEPEST = 24

_asked_for: set[str] = set()
"""The folders whose creation the script is leaving to a tracker just now."""


@contextlib.contextmanager
def folder_of_script(folder: str | os.PathLike[str] | None) -> Iterator[None]:
    """In this block, a tracker's calls for ``folder`` and the folders above it count as the script's."""
    if folder:
        path = os.path.abspath(folder)
        _asked_for.update([path, *ancestors(path)])
    try:
        yield
    finally:
        _asked_for.clear()


def path_of_script(run: ScriptRun, given: Any, *, follows: bool = True, writes: bool = False) -> str:
    """Returns the path by which the run knows a hook's argument, or an empty string if it does not watch this call.

    Call it directly from the hook, because it inspects the stack.
    """
    if not isinstance(given, str | os.PathLike) or not run.watches_files or not run.is_in_script:
        return ""
    caller = _unwatched_caller(sys._getframe(2))
    if caller and not (_asked_for and caller.startswith(TRACKERS) and os.path.abspath(given) in _asked_for):
        return ""
    if writes and not run.trainings:
        # A spawned process learns its rank from its process group.
        run.record.rank = launched.own_rank()
    path = _path_of(run, given, follows=follows, writes=writes)
    if path and writes:
        outside.note_write(run.record, os.fsdecode(given), path)
    return path


def path_of_fork(run: ScriptRun, given: Any) -> str:
    """Like `path_of_script`, for the script's calls in a fork, such as a loader's worker."""
    if not isinstance(given, str | os.PathLike) or not run.watches_files or run.is_in_script:
        return ""
    return "" if _unwatched_caller(sys._getframe(2)) else _path_of(run, given, follows=True, writes=False)


def path_of_worker(given: Any) -> str:
    """Like `path_of_fork`, in a process that has not inherited the run."""
    caller = sys._getframe()
    while caller.f_back and caller.f_globals.get("__package__") == __package__:
        caller = caller.f_back
    if _unwatched_caller(caller):
        return ""
    path = spelling.spelled(os.fsdecode(given))
    return "" if NO_OUTPUT.search(path) else path


def note_unwatched(run: ScriptRun, given: Any, sighting: Sighting = "opened") -> None:
    """Adds a path to the write log although the run does not watch the call, as in a tracker or a loader's worker.

    Call it directly from the hook, because it inspects the stack.
    """
    write_log = run.outputs.write_log
    if write_log.area is None or not isinstance(given, str | bytes | os.PathLike):
        return
    caller = _unwatched_caller(sys._getframe(2))
    if caller and not caller.startswith(TRACKERS):
        return
    if path := _path_of(run, given, follows=sighting != "linked", writes=False):
        write_log.add(sighting, path)


def opener_at(frame: FrameType) -> str:
    """Returns the module that opens a file in ``frame``, also if it does so through pathlib."""
    modules = (str(each.f_globals.get("__name__")) for each, _ in traceback.walk_stack(frame))
    return next((module for module in modules if not module.startswith("pathlib")), "")


def _unwatched_caller(caller: FrameType) -> str:
    """Returns the module for whose sake a call is made, unless that is the script."""
    is_direct = True
    for frame, _ in itertools.islice(traceback.walk_stack(caller), DEEPEST):
        module = str(frame.f_globals.get("__name__"))
        # After pip install --target, a tracker has hooks like the script's own modules.
        if has_hooks(frame.f_code.co_filename) and module.partition(".")[0] not in TRACKERS:
            break
        is_wrapper = module == "seamark._base.patching" or frame.f_code.co_name in WRAPPERS
        is_seamarks = is_direct and module.startswith("seamark") and not is_wrapper
        if is_seamarks or module.startswith(TRACKERS + WITH_CACHES):
            return module
        is_direct &= is_wrapper or module.partition(".")[0] in sys.stdlib_module_names
    return ""


def _path_of(run: ScriptRun, given: Any, *, follows: bool, writes: bool) -> str:
    with contextlib.suppress(OSError, ValueError):
        text = os.fsdecode(given)
        path = spelling.spelled(text, follows=False)
        if NO_OUTPUT.search(path):
            return ""
        if writes and (path != os.path.abspath(text) or os.path.islink(path)):
            spelling.learn_from_write(text, run.record, follows=follows)
            return spelling.spelled(text, follows=follows)
        return spelling.spelled(text) if follows and os.path.islink(path) else path
    return ""
