"""Reports the exception that ends a training script, with what the coordinator needs to tell if a restore caused it.

Only the process itself has the failing frames, and knows which variables it has restored.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from dataclasses import dataclass

from seamark._base.passwords import without_passwords
from seamark._base.shortening import shortened
from seamark._protocol.messages.reports import ErrorReport
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import send_report
from seamark._worker.errors.error_report import is_communication_error
from seamark._worker.errors.likely_variables import likely_variables
from seamark._worker.errors.suspects import SUSPECTS

LONGEST_ERROR = 300


@dataclass
class LatestTraining:
    """What this process knows about the training run that it has begun last.

    Attributes:
        call: counts the run's steps.
        first_step, is_restored, reached, is_earlier_end_known, is_auto_resumed, as_parent: as in ``ErrorReport``.
        restored_names: the variables that the restore has set.
        ended_at: the step at which a loop of the run has come to its end last; -1 if none has.
        judge: as in `judge_end_with`.
    """

    call: Call
    first_step: int
    is_restored: bool
    reached: int
    is_earlier_end_known: bool
    is_auto_resumed: bool
    restored_names: tuple[str, ...] = ()
    ended_at: int = -1
    as_parent: str = ""
    judge: Callable[[BaseException, int], None] | None = None

    @property
    def step(self) -> int:
        """The step that the run has come to."""
        return max(self.first_step, self.call.finished_steps)


_latest: dict[int, LatestTraining] = {}
"""By pid, because a forked child does not continue the training of its parent."""


def begin_training(training: LatestTraining) -> None:
    """Attributes later errors of this process to ``training``."""
    _latest[os.getpid()] = training


def judge_end_with(judge: Callable[[BaseException, int], None] | None) -> None:
    """Sets the function that gets the exception or exit which ends the script in the latest training, and its step."""
    if training := _latest.get(os.getpid()):
        training.judge = judge


def judge_end(error: BaseException) -> None:
    """Passes on the exception or exit that ends the script. If a wrong resume has caused it, this does not return."""
    training = _latest.get(os.getpid())
    if training and training.judge and training.step != training.ended_at:
        training.judge(error, training.step)


def report_training_error(error: BaseException) -> None:
    """Sends an ``ErrorReport``, unless no training has begun, or ``error`` only follows from another rank's end."""
    training = _latest.get(os.getpid())
    # Some frameworks print the exception and exit with a code.
    cause = error.__context__ if isinstance(error, SystemExit) else error
    if training is None or not isinstance(cause, Exception) or is_communication_error(cause):
        return
    summary = traceback.TracebackException(type(cause), cause, None).format_exception_only()
    text = without_passwords(next(iter(summary)).partition("\n")[0])
    suspects = (*SUSPECTS.lost, *SUSPECTS.possible)
    report = ErrorReport(
        exception=shortened(text, LONGEST_ERROR).encode(errors="replace").decode(),
        step=training.step,
        is_after_loop=training.step == training.ended_at,
        first_step=training.first_step,
        is_restored=training.is_restored,
        reached=training.reached,
        is_earlier_end_known=training.is_earlier_end_known,
        is_auto_resumed=training.is_auto_resumed,
        as_parent=without_passwords(training.as_parent).encode(errors="replace").decode(),
        variables=tuple(likely_variables(cause, training.restored_names, suspects)) if training.is_restored else (),
    )
    send_report(report)
