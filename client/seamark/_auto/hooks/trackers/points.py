"""The rule for trackers that number their points themselves: a point gets the number that it has in an undisturbed run.

SwanLab drops a point at a step that it has, and Aim overwrites it. So repeated steps leave no trace in their curves.
"""

from __future__ import annotations

from numbers import Integral
from typing import Any

from seamark._auto.phases import REPEATED_LOOP, REPLAY
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._base.patching import patch

COUNTED = "counts the points of"
"""Begins the name of the `Note` that says whether the snapshots' counts fit the points of a tracker's run."""

_reopened: set[str] = set()


def follow(script: ScriptRun, run: str, *, is_reopened: bool) -> None:
    """Counts the points of a new run, or goes on counting those of an earlier attempt's run."""
    if is_reopened:
        _reopened.add(run)
    else:
        script.note(f"{COUNTED} {run}")


def stop_counting(script: ScriptRun, run: str) -> None:
    """Leaves the numbers of a run's points to its tracker, also in later attempts."""
    script.note(f"{COUNTED} {run}", value=False)


def count(run: str, curve: str, step: Any) -> int | None:
    """Counts a point of a curve. If the tracker's own count may be off, it returns the point's number."""
    script = current_run()
    if script is None or not script.is_in_script or not script.notes.get(f"{COUNTED} {run}"):
        return None
    steps = script.outputs.logger_steps
    if run in _reopened and not steps.are_restored and script.position.phase not in REPLAY:
        # The script may continue from a checkpoint of its own.
        stop_counting(script, run)
        return None
    name = f"{run} {curve}"
    steps.following.setdefault(name, 0)
    number = steps.count(name, int(step) if isinstance(step, Integral) else None, commits=True)
    return number if run in _reopened else None


def _is_of_passed_step(run: str) -> bool:
    """Whether a loop runs code again on its way to the saved step. It then has other weights and counts than before."""
    script = current_run()
    return script is not None and run in _reopened and script.position.phase in REPEATED_LOOP


def patch_swanlab(package: Any) -> None:
    """Patches SwanLab's ``Run.log``. All curves of a run share one count."""
    original = package.Run.log

    def log(run: Any, data: Any, step: Any = None, *more: Any, **named: Any) -> Any:
        number = count(run.id, "", step)
        if _is_of_passed_step(run.id):
            return None
        return original(run, data, number if step is None else step, *more, **named)

    patch(package.Run, "log", log)


def patch_aim(package: Any) -> None:
    """Patches Aim's ``Run.track``. Each name and context has a count, and the first name of a dict decides for all."""
    original = package.Run.track

    def track(run: Any, value: Any, name: Any = None, step: Any = None, *more: Any, **named: Any) -> Any:
        context = package.storage.context.Context(named.get("context") or {}).idx
        for each in value if isinstance(value, dict) else [name]:
            number = count(run.hash, f"{context} {each}", step)
            step = number if step is None else step
        if _is_of_passed_step(run.hash):
            return None
        return original(run, value, name, step, *more, **named)

    patch(package.Run, "track", track)
