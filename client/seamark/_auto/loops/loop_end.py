"""Saves the objects of a custom loop that has ended, for a finished run that stays.

A snapshot is from the start of a step, and a restart repeats the end of the loop from there. So the final state goes to
a directory of its own. Another run can continue from it if the loop has used all its items. After a ``break``, the
position is not known, and the latest snapshot stays too.

Both are written while the code after the loop runs. A restart needs neither, and writes them again.
"""

from __future__ import annotations

import dis
import sys
import traceback

from seamark._auto.loops.cursor import Cursor
from seamark._auto.loops.meeting import Meeting
from seamark._engine.training_run import TrainingRun
from seamark._objects.store import text_of
from seamark._torch.group import world_size
from seamark._worker.errors.hook_errors import has_failed
from seamark._worker.stops import script_handlers
from seamark._worker.stops.preemption import has_sigterm
from seamark._worker.user_stops import is_job_interrupted

DROPS_ITERATOR = ("POP_TOP", "POP_ITER", "END_FOR")
"""The instructions with which ``break`` and ``return`` leave a loop. None of them can raise an exception."""


def save_final_state(run: TrainingRun, cursor: Cursor, *, has_updated: bool) -> None:
    """Starts the final checkpoint if all ranks have left the outermost loop at this step, and none by an exception.

    Args:
        has_updated: whether the step in progress has made its update.
    """
    level = cursor.outermost
    script = cursor.script
    is_stopped = has_failed() or has_sigterm() or is_job_interrupted() or script_handlers.stop_request()
    # A restart only passes through a loop before the last one, whose final state is saved.
    if is_stopped or not run.may_go_back or not (level.is_exhausted or _is_left_on_purpose()):
        return
    step = run.step + (run.is_in_step and has_updated)
    try:
        # The script may have destroyed its process group.
        if world_size() != len(run.shards) or not Meeting(f"end of {level.site.name}/{level.number}/{step}").attend():
            return
        if not level.is_exhausted:
            script.note_dead_end(step)
            run.begin_saving_newest_snapshot()
            # Unlike a periodic checkpoint, this one is needed when the run has finished.
            script.cancel_at_exit(lambda: None)
        place = script.ending.final_directory(script.directory, script.trainings[-1].number)
        # A rank that has started the others may take them with it when it exits.
        may_overlap = world_size() == 1 or not script.may_start_ranks
        error = run.begin_final_write(place, step, cursor.packed_after_loop, may_overlap=may_overlap)
        script.ending.hold_sudden_exit()
    except (RuntimeError, OSError) as problem:
        # A rank has died, which the script's next collective shows too.
        error = text_of(problem)
    script.ending.note_final_state(step, error)


def _is_left_on_purpose() -> bool:
    """Whether the script's frame is at a ``break`` or ``return``. The loop's iterator can't see an exception."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    frame = next((each for each in frames if not str(each.f_globals.get("__name__")).startswith("seamark.")), None)
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in DROPS_ITERATOR
