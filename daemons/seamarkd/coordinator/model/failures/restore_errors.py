"""Recognizes an exception that a restore has caused, so that no restart can help. This module is pure.

An exception is *suspicious* if the job has not had it elsewhere, and a restored run raises it in a step that an earlier
pass has completed, or in its first step. If the next start of the workers raises it again, the job ends. After a state
of an earlier job, that job may have ended by the same exception. Then the usual limits apply, and only the cures are
shown.

A job that ends for lack of GPU memory gets a cure too, because the same command would probably fail again.
"""

from __future__ import annotations

import re

from msgspec import Struct
from msgspec.structs import replace

from seamark._base.job_settings import LEAVE_OUT
from seamark._base.shell import shell_command
from seamark._base.shortening import RUN_WITH
from seamark._protocol.messages import OTHER_NOTE, RESUME, RESUME_IF_LOADED, SMALLER_BATCH, Cause, ErrorReport, Note
from seamarkd.common.worker_exits import code_of_exception
from seamarkd.coordinator.model.failures.script_errors import comes_again
from seamarkd.coordinator.model.training.saves import GOES_ON

LESS_MEMORY = "to need less GPU memory, halve the batch size and double the gradient accumulation"
KEPT = 16
_DETAILS = re.compile(r"0x[0-9a-f]+|\d+|'[^']*'")
"""Matches addresses, numbers and quoted names, which differ between the ranks and the steps that have one error."""
_NO_ROOM = re.compile(r"MemoryError|out of memory|allocate memory|No space left|quota exceeded|DataLoader worker \(pid")
"""Matches a lack of memory or disk space. Other processes may have caused it, and it may pass."""
_NO_GPU_MEMORY = re.compile(r"\b(CUDA|HIP|XPU)( error:)? out of memory|torch\.(cuda\.)?OutOfMemoryError|_ALLOC_FAILED")


class Suspicion(Struct, frozen=True):
    """A suspicious exception.

    Attributes:
        first: its first report.
        generation: the latest workers that have raised it.
        is_repeated: whether the workers before those have raised it too.
        left_out: the job's value of ``SEAMARK_LEAVE_OUT``.
    """

    first: ErrorReport
    generation: int
    is_repeated: bool = False
    left_out: str = ""


class RestoreErrors(Struct, frozen=True):
    """The exceptions that have ended the training processes of a job.

    Attributes:
        ordinary: the latest ones that no restore explains, without their details.
        out_of_memory: the latest report of a lack of GPU memory, and the generation of its workers.
    """

    ordinary: tuple[str, ...] = ()
    suspicions: tuple[Suspicion, ...] = ()
    out_of_memory: tuple[ErrorReport, int] | None = None

    def after(self, report: ErrorReport, generation: int, left_out: str) -> RestoreErrors:
        """Returns the record with one more report, from the workers of ``generation``."""
        if _NO_GPU_MEMORY.search(report.exception):
            return replace(self, out_of_memory=(report, generation))
        error = _without_details(report)
        cause = Cause(kind="exception", text=report.exception, code=code_of_exception(report.exception))
        is_lasting = comes_again(cause, ())
        if error in self.ordinary or not is_lasting or _NO_ROOM.search(report.exception):
            return self
        recent = {_without_details(one.first): one for one in self.suspicions if one.generation >= generation - 1}
        known = recent.pop(error, None)
        if known is not None and known.generation == generation:
            return self
        # The failed pass has moved the snapshot and the count of finished steps, so the first report has the limit.
        if known is not None and report.is_restored and report.step <= max(known.first.step, known.first.reached - 1):
            recent[error] = replace(known, generation=generation, is_repeated=True)
        elif _is_suspicious(report):
            recent[error] = Suspicion(report, generation, left_out=left_out)
        else:
            return replace(self, ordinary=(*self.ordinary, error)[-KEPT:], suspicions=tuple(recent.values()))
        return replace(self, suspicions=tuple(recent.values())[-KEPT:])

    def repeated_in(self, generation: int) -> Suspicion | None:
        """Returns the suspicious exception that the workers of ``generation`` have raised again, if there is one."""
        return next((one for one in self.suspicions if one.is_repeated and one.generation == generation), None)


def _is_suspicious(report: ErrorReport) -> bool:
    is_in_first_step = report.step == report.first_step and not report.is_after_loop
    return report.is_restored and (report.step < report.reached or is_in_first_step)


def _without_details(report: ErrorReport) -> str:
    return _DETAILS.sub("", report.exception)


def why_no_restart(suspicion: Suspicion | None) -> str:
    """Returns why the job has to end, as the end of its result; empty if a restart may help."""
    if suspicion is None or not suspicion.first.is_earlier_end_known:
        return ""
    report = suspicion.first
    cause = f". The likely cause is the saved value of {', '.join(report.variables)}" if report.variables else ""
    return (
        f"the run has failed twice in this way since it was restored from step {report.first_step}, and never before, "
        f"so another restart would not help{cause}"
    )


def with_smaller_batch(lines: list[Note], errors: RestoreErrors, generation: int) -> list[Note]:
    """Returns a failed job's closing lines with the way to go on, if its last workers have run out of GPU memory."""
    report, seen_in = errors.out_of_memory or (None, -1)
    if report is None or seen_in != generation or report.is_after_loop or GOES_ON not in lines:
        return lines
    if report.as_parent:
        advice = _with_options(f"{LESS_MEMORY}. After that", "--resume-from", report.as_parent)
        return [*lines, replace(advice, code=SMALLER_BATCH)]
    return lines if report.is_auto_resumed else [*lines, Note(f"{LESS_MEMORY} before that", SMALLER_BATCH)]


def with_cures(lines: list[Note], suspicion: Suspicion) -> list[Note]:
    """Returns a failed job's closing lines with the commands that avoid the exception."""
    report = suspicion.first
    if report.is_earlier_end_known:
        cures = [line for line in lines if line.code not in (RESUME, RESUME_IF_LOADED)]
    else:
        cures = [*lines, _cure("if the run did not have this error before it was saved, the restore may cause it:")]
    if report.variables:
        names = ",".join(filter(None, [suspicion.left_out, *report.variables]))
        purpose = f"to resume without the saved value of {', '.join(report.variables)}"
        cures.append(_with_options(purpose, "--env", f"{LEAVE_OUT}={names}"))
    cures.append(
        _cure("to go back to an earlier checkpoint, add --resume-step N; seamark checkpoints list shows the steps")
    )
    if report.is_auto_resumed:
        cures.append(_with_options("to delete the saved state and start again", "--from-scratch"))
    else:
        cures.append(_cure("to start again, move the directory of seamark.track away"))
    return cures


def _cure(text: str) -> Note:
    return Note(text, OTHER_NOTE)


def _with_options(purpose: str, *options: str) -> Note:
    return Note(f"{purpose}{RUN_WITH}{shell_command(options)}", options=options)
