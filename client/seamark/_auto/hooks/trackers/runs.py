"""The rule by which a restart continues a tracker's run: the n-th run that a rank opens gets the id that it had before.

W&B and MLflow need more than that, and have modules of their own.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple

from seamark._auto.hooks.trackers import points
from seamark._auto.phases import IN_LOOP
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._base.environment import RESUME_STEP
from seamark._base.patching import patch
from seamark._base.user_code import has_hooks
from seamark._objects.locations import any_store
from seamark._objects.saves import ROLLBACK
from seamark._worker.connection.notices import tell_user

WITH_THREADS = ("aim", "clearml", "comet_ml", "neptune", "neptune_scale", "swanlab", "trackio")
"""The trackers that a resume names if they are running, and it has not continued their run."""
LATER_RUN = "after a rollback"
"""Ends the name of the `Note` with the step of the latest ``--resume-step``, and the run that it has begun."""


class RunOpener(NamedTuple):
    """The function with which a tracker opens a run.

    Attributes:
        variables: those by which the user chooses a run.
        is_chosen: whether the script's arguments choose one.
        continuing: returns the arguments that continue the run with an id.
        id_of: returns the id of the function's result, or of the object that it initializes.
    """

    variables: tuple[str, ...]
    is_chosen: Callable[[Mapping[str, Any]], object]
    continuing: Callable[[str], dict[str, Any]]
    id_of: Callable[[Any], object]


def _chooses_clearml_task(given: Mapping[str, Any]) -> bool:
    # An offset of 0 also continues a task.
    continues = given.get("continue_last_task") is not None and given["continue_last_task"] is not False
    return continues or isinstance(given.get("reuse_last_task_id"), str)


OPENERS = {
    "swanlab.init": RunOpener(
        variables=("SWANLAB_RUN_ID",),
        is_chosen=lambda given: given.get("id") or given.get("resume") in ("never", "must"),
        continuing=lambda run: {"id": run, "resume": "allow"},
        id_of=lambda run: getattr(run, "id", None),
    ),
    "comet_ml.start": RunOpener(
        variables=("COMET_EXPERIMENT_KEY", "COMET_START_EXPERIMENT_KEY"),
        is_chosen=lambda given: given.get("experiment_key") or given.get("mode") == "get",
        continuing=lambda run: {"experiment_key": run, "mode": "get_or_create"},
        id_of=lambda run: getattr(run, "id", None),
    ),
    "comet_ml.Experiment.__init__": RunOpener(
        variables=("COMET_EXPERIMENT_KEY",),
        is_chosen=lambda given: given.get("experiment_key") or given.get("optimizer_data"),
        continuing=lambda run: {"experiment_key": run, "enable_get_or_create_mode": True},
        id_of=lambda run: getattr(run, "id", None),
    ),
    # Task.init calls this once for each task. True in the place of 0 would add the last iteration to all later ones.
    "clearml.Task._create_dev_task": RunOpener(
        variables=(),
        is_chosen=_chooses_clearml_task,
        continuing=lambda run: {"reuse_last_task_id": run, "continue_last_task": 0},
        id_of=lambda task: task.id,
    ),
    # A killed process leaves its lock on the run.
    "aim.Run.__init__": RunOpener(
        variables=(),
        is_chosen=lambda given: given.get("run_hash") or given.get("read_only"),
        continuing=lambda run: {"run_hash": run, "force_resume": True},
        id_of=lambda run: getattr(run, "hash", None),
    ),
}

_counts = Counter[str]()
_continued: set[str] = set()
_is_opening = ContextVar("is_opening", default=False)


def next_run(script: ScriptRun, library: str) -> tuple[str, str | None]:
    """Returns the `Note` name for the run that the script is opening, and its earlier id, if any."""
    if not script.is_in_script or (script.position.phase in IN_LOOP and _counts[library]):
        # A restart skips the earlier iterations of the loop, so the runs that it opens can't be counted.
        return "", None
    _counts[library] += 1
    name = f"{library} run {_counts[library]} of rank {script.record.rank}"
    return name, script.notes.get(name) if script.has_state and script.is_repeated else None


def after_rollback(script: ScriptRun, name: str, first: str) -> tuple[str, int]:
    """Returns the id of the current run, and the step of a ``--resume-step`` that needs a new run, or 0.

    Trackers such as W&B drop points below a run's last step, and can't rewind a run on all servers.
    """
    step, later = script.notes.get(f"{name} {LATER_RUN}") or (0, "")
    if step and _has_gone_back(script, step):
        script.note(name, first := later)
    # A scheduler repeats the option, which then has no effect. A trainer opens its loggers after the rollback.
    wanted = int(os.environ.get(RESUME_STEP) or 0)
    return first, wanted if wanted and (wanted != step or not _has_gone_back(script, wanted)) else 0


def _has_gone_back(script: ScriptRun, step: int) -> bool:
    stores = (any_store(script.record.absolute(each.directory)) for each in script.saved)
    return any(ROLLBACK.format(step=step) in store.listing().objects for store in stores)


def note_run(script: ScriptRun, name: str, run: str, new_at: int) -> None:
    """Records the id of an opened run. The old run stays the current one until a rollback to ``new_at`` happens."""
    if new_at:
        script.note(f"{name} {LATER_RUN}", [new_at, run])
    else:
        script.note(name, run)


def patch_opener(target: str, package: Any) -> None:
    """Patches one of the `OPENERS` in its package."""
    opener = OPENERS[target]
    library, *classes, function = target.split(".")
    owner = functools.reduce(getattr, classes, package)
    method = getattr(owner, function)
    original = getattr(method, "__func__", method)

    def open_run(script: ScriptRun, arguments: Any, named: Any) -> Any:
        call = inspect.signature(original).bind_partial(*arguments, **named)
        if opener.is_chosen(call.arguments) or any(map(os.environ.get, opener.variables)):
            return original(*arguments, **named)
        name, first = next_run(script, library)
        first, new_at = after_rollback(script, name, first) if first else (None, 0)
        if first and not new_at:
            continuing = opener.continuing(first)
            call.arguments.update(continuing)
            undeclared = {key: continuing[key] for key in continuing.keys() - call.signature.parameters.keys()}
            try:
                result = original(*call.args, **call.kwargs | undeclared)
            except Exception as error:
                tell_user(f"{library} can't continue its run {first}, and begins another one: {error}")
                result = original(*arguments, **named)
        else:
            result = original(*arguments, **named)
        run = opener.id_of(arguments[0] if function == "__init__" else result)
        if name and isinstance(run, str):
            note_run(script, name, run, new_at)
            points.follow(script, run, is_reopened=run == first)
            if run == first or new_at:
                _continued.add(library)
        return result

    def open_outermost(*arguments: Any, **named: Any) -> Any:
        script = current_run()
        # One opener may call another for the same run.
        if script is None or _is_opening.get():
            return original(*arguments, **named)
        token = _is_opening.set(True)
        try:
            return open_run(script, arguments, named)
        finally:
            _is_opening.reset(token)

    patch(owner, function, open_outermost)


def name_new_runs() -> None:
    """Warns about each tracker that the script has started, and whose run Seamark has not continued.

    A script may import a tracker without using it, but only one that is in use has a thread.
    """
    frames = (frame for top in sys._current_frames().values() for frame, _ in traceback.walk_stack(top))
    of_libraries = (frame for frame in frames if not has_hooks(frame.f_code.co_filename))
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame in of_libraries}
    for package in sorted(packages.intersection(WITH_THREADS) - _continued):
        tell_user(
            f"Seamark has not continued the run of {package}. Unless the script gives it the same id each time, "
            "each restart begins another run, with a part of the curves. The points of repeated steps are logged twice"
        )
