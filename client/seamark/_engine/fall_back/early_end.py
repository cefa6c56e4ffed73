"""Takes a rung if a resumed script raises an exception, or exits, in code that its first pass has come through.

Such a resume never reaches its verdict. The script's exception is known only when the script ends, long after its loop.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import NamedTuple

from seamark._base.ladder import Facts, Rung, choose_rung
from seamark._base.shown_paths import shown_path
from seamark._base.user_code import SEAMARK
from seamark._engine.fall_back import ending
from seamark._engine.fall_back.history import Avoided, LadderHistory, RaisedException
from seamark._failures.exceptions import is_of_machine
from seamark._protocol.messages import NOT_CHECKED, ResumeVerdict
from seamark._worker.errors.hook_errors import has_failed
from seamark._worker.stops.preemption import has_sigterm
from seamark._worker.stops.script_handlers import stop_request


class Reach(NamedTuple):
    """How far a pass has come: to the beginning of ``step``, or further on to its first backward pass."""

    step: int
    has_loss: bool = False


class EarlyEnd:
    """Judges the end of one rank's script. It keeps none of the training's objects alive.

    Args:
        facts: those of this attempt's choice of a rung.
        rungs: the rungs that lead to the restored state.
        resumed_from: the step of that state.
        reached: how far the first pass has come.
        before_restart: takes back this attempt's files, and tells the next attempt that no failure has ended this one.

    Attributes:
        recorded_step: the latest step in which this pass has come to a backward pass.
    """

    def __init__(
        self,
        history: LadderHistory,
        facts: Facts,
        rungs: set[Rung],
        resumed_from: int,
        reached: Reach,
        before_restart: Callable[[], None],
    ) -> None:
        self._history = history
        self._facts = facts
        self._rungs = rungs
        self._resumed_from = resumed_from
        self._reached = reached
        self._before_restart = before_restart
        # Another rank may add an entry for this attempt's exception.
        self._earlier = [entry for entry in history.entries if isinstance(entry, RaisedException)]
        self.recorded_step = -1

    def judge(self, error: BaseException, step: int) -> None:
        """Restarts the job, if ``error`` has ended the script in ``step`` because the resume is wrong."""
        cause = (error.__context__ or error) if isinstance(error, SystemExit) else error
        if not _is_of_script(cause) or has_sigterm() or stop_request() or has_failed():
            return
        history = self._history
        event = _described(cause)
        is_repeated = any(each.event == event and step <= each.step for each in self._earlier)
        progress = max(Reach(step), Reach(self.recorded_step, has_loss=True))
        if not is_repeated and progress >= self._reached:
            return
        # One exception may be chance. But no restart follows an exit with code 0.
        is_success = isinstance(error, SystemExit) and not error.code
        if not (is_repeated or is_success):
            history.add(RaisedException(history.run, step, event))
            return
        rung = choose_rung(self._facts._replace(avoided={*self._facts.avoided, *self._rungs}))
        if rung in self._rungs or not all(history.add(Avoided(history.run, each)) for each in self._rungs):
            return
        self._before_restart()
        text = f"the resumed run ends in step {step} with {event}, unlike its first pass"
        fall = ResumeVerdict(self._resumed_from, NOT_CHECKED, text, rung="lower", restarts=True)
        ending.restart(fall, reports=True, can_raise=False)


def _is_of_script(error: BaseException) -> bool:
    """Returns whether the script's own state may have caused ``error``."""
    if isinstance(error, SystemExit):
        return not _origin_of(error)[0].startswith(SEAMARK)
    is_of_seamark = type(error).__module__.partition(".")[0] == "seamark"
    return isinstance(error, Exception) and not is_of_seamark and not is_of_machine(error)


def _described(error: BaseException) -> str:
    file, line = _origin_of(error)
    # The name of a file may have bytes that JSON can't carry.
    return f"{type(error).__name__} at {shown_path(file)}:{line}".encode(errors="backslashreplace").decode()


def _origin_of(error: BaseException) -> tuple[str, int]:
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return places[-1] if places else ("", 0)
