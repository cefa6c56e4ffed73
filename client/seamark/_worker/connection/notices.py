"""Sends a rank's warnings and checkpoint results to ``seamark run`` and ``seamark status``.

Each function imports its message late, because importing this module should not load all messages.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from seamark._base import urls
from seamark._base.aborts import BucketAbort, OtherExperiment, RunRefused, StoppedAsDifferent
from seamark._base.environment import WorkerEnvironment
from seamark._base.exceptions import MissingEnvironmentError, RestartAbort
from seamark._base.passwords import without_passwords
from seamark._base.printable import printable
from seamark._base.shortening import NOTE_IN_LOG, WHOLE_LIST, shortened
from seamark._objects import outages

if TYPE_CHECKING:
    from seamark._protocol.messages import AnyReport, NoteSender, ResumeVerdict, StepLoss

log = logging.getLogger("seamark")

LONGEST_TEXT = 2_000
MOST_NAMES = 8
ANSWER_TIMEOUT_MS = 1_000
AWAY_TIMEOUT_MS = 20
"""The timeout for a checkpoint report after an unanswered message, so that a missing agent doesn't slow training."""

_agent_is_away = False
_failing: set[str] = set()
"""The directories in which this process's most recent save failed."""


@functools.cache
def tell_user(text: str, whole_list: tuple[str, ...] = (), *, code: str = "", options: tuple[str, ...] = ()) -> None:
    """Shows a warning on the terminal and logs it. The agent has received it when this function returns.

    Each text is printed once per job, however many processes send it. A job holds only a few dozen texts, so don't send
    a new one at every step. If the text abbreviates a list with `some`, pass ``whole_list``, which ``seamark why``
    shows in full. ``code`` and ``options`` are those of a ``Note``.
    """
    from seamark._protocol.messages.advice import OTHER_NOTE, Note

    rest = WHOLE_LIST + ", ".join(whole_list) if len(whole_list) > MOST_NAMES else ""
    # The name of a file may have bytes that no message can carry.
    text, rest = (each.encode(errors="backslashreplace").decode() for each in (text, rest))
    note = Note(without_passwords(text + rest), code or OTHER_NOTE, _sendable_options(options), _sender())
    if not send_report(note):
        _warn(text)
        return
    _write_to_rank_log(text)
    for handler in _handlers():
        if getattr(handler, "stream", None) not in (sys.stderr, sys.stdout) and log.isEnabledFor(logging.WARNING):
            handler.handle(log.makeRecord(log.name, logging.WARNING, __file__, 0, "%s", (text,), None))


@functools.cache
def tell_detail(text: str) -> None:
    """Sends a note that asks nothing of the user, for ``seamark run --verbose`` and ``seamark why``."""
    from seamark._protocol.messages.advice import DETAIL, Note

    log_only(text)
    send_report(Note(_sendable(text), DETAIL), may_hurry=True)


def _sender() -> NoteSender | None:
    """Returns this rank's place according to torchrun's variables, or None if they are not set."""
    from seamark._protocol.messages.advice import NoteSender

    numbers = [os.environ.get(name, "") for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]
    if not all(number.isdecimal() for number in numbers):
        return None
    return NoteSender(*map(int, numbers))


# The layer of object storage is below this one.
outages.LISTENERS.append(tell_user)


def log_only(text: str) -> None:
    """Writes a line to this rank's log, whatever the script's logging settings are, and keeps it off the terminal.

    Without daemons, stderr is the terminal, so the line goes only to the logger ``seamark``, at level INFO.
    """
    log.info("%s", text)
    with contextlib.suppress(MissingEnvironmentError):
        if not WorkerEnvironment.for_reports().alone:
            _write_to_rank_log(without_passwords(" ".join(text.split())))


def tell_if_alone(text: str, logger: logging.Logger = log) -> None:
    """Reports an event for which ``seamark run`` prints a line of its own. Without daemons, it is a warning."""
    with contextlib.suppress(MissingEnvironmentError):
        if not WorkerEnvironment.for_reports().alone:
            log_only(text)
            return
    logger.warning("%s", printable(text))


def _write_to_rank_log(line: str) -> None:
    # ``seamark run`` does not print the lines with this prefix.
    with contextlib.suppress(OSError, ValueError):
        print(f"{NOTE_IN_LOG}{printable(line)}\n", end="", file=sys.stderr, flush=True)


def print_line(text: str) -> None:
    """Prints an informational line to this rank's stderr."""
    with contextlib.suppress(OSError, ValueError):
        print(f"seamark: {printable(text)}", file=sys.stderr, flush=True)


def abort_job(abort: RestartAbort) -> None:
    """Asks the agent to end the job without a restart. Logs the reason as a warning if no agent answers."""
    from seamark._protocol.messages import AbortJob

    code, options = advice_of(abort)
    if not hand_over(AbortJob, reason=_sendable(abort.reason), code=code, options=options):
        _warn(abort.reason)


def advice_of(abort: RestartAbort) -> tuple[str, tuple[str, ...]]:
    """Returns the ``code`` and ``options`` of the ``AbortJob`` for an exception. Its class decides, never its text."""
    from seamark._protocol.messages import advice

    match abort:
        case OtherExperiment():
            return advice.OTHER_EXPERIMENT, _sendable_options(abort.options)
        case RunRefused():
            return advice.REFUSED, _sendable_options(abort.options)
        case StoppedAsDifferent():
            return advice.STOPPED_AS_DIFFERENT, ("--accept-difference",)
        case BucketAbort():
            return advice.BUCKET_UNREACHABLE, ()
    return advice.OTHER_END, ()


def blame_host(evidence: str) -> None:
    """Reports evidence of a hardware fault on this rank's host. Jobs move off a host with several such faults."""
    from seamark._protocol.messages.reports import HardwareReport

    send_report(HardwareReport(_sendable(evidence)))


def some(texts: Sequence[str], between: str) -> str:
    """Joins the first `MOST_NAMES` texts with ``between``, and appends "and N more" for the rest."""
    more = len(texts) - MOST_NAMES
    return between.join(texts[:MOST_NAMES]) + (f" and {more} more" if more > 0 else "")


def report_save(
    directory: str | Path | None, step: int, error: str = "", *, part: int = 0, parts: int = 1, attempt: str = ""
) -> None:
    """Reports that a step was saved, or why it was not. A failure shows as a job problem until a save succeeds.

    Args:
        directory: the checkpoint directory; None if only the script knows it.
        step: the checkpoint's step.
        error: why the save failed; empty on success.
        part: the number of the part that this process has written.
        parts: how many parts the step has.
        attempt: a text that all parts of the step have in common.
    """
    from seamark._protocol.messages.reports import SaveReport

    name = _name(directory)
    if not error:
        _failing.discard(name)
    elif name in _failing:
        log.info("step %d is not saved: %s", step, error)
    else:
        _failing.add(name)
        _warn(f"step {step} is not saved: {error}")
    send_report(SaveReport(name, step, _sendable(error), part=part, parts=parts, attempt=attempt), may_hurry=True)


def report_found(directory: str | Path | None, step: int | None, *, is_final: bool = False) -> None:
    """Reports the newest complete step in a directory, which an earlier run may have saved; None if it has none.

    With ``is_final``, its script has ended, so that its later steps are not lost.
    """
    from seamark._protocol.messages.reports import SaveReport

    report = SaveReport(_name(directory), -1 if step is None else step, found=True, is_final=is_final)
    send_report(report, may_hurry=True)


def report_training(directory: str | Path | None) -> None:
    """Reports that subsequent steps belong to the run in ``directory``, which is None if the run has no directory."""
    from seamark._protocol.messages.reports import TrainingReport

    send_report(TrainingReport(_name(directory)), may_hurry=True)


def report_expected_fall(directory: str | Path | None) -> None:
    """Reports that the next resume of the run in ``directory`` is expected to fall back or to stop."""
    from seamark._protocol.messages.reports import TrainingReport

    send_report(TrainingReport(_name(directory), may_fall=True), may_hurry=True)


def report_last_save(directory: str | Path, step: int, finished: int) -> None:
    """Reports that this host is starting an emergency checkpoint of ``step``, with ``finished`` steps completed."""
    from seamark._protocol.messages.reports import TrainingReport

    send_report(TrainingReport(_name(directory), saves=step, finished=finished), may_hurry=True)


def report_outage(error: str, earlier_state: str) -> None:
    """Reports that ``error``, which comes from an outage, ends this process. See ``OutageReport``."""
    from seamark._protocol.messages.reports import OutageReport

    send_report(OutageReport(_sendable(error), _name(earlier_state)))


def report_unreachable_bucket() -> None:
    """Reports that this process is ending because the job's own bucket did not answer."""
    from seamark._protocol.messages.reports import BucketReport

    send_report(BucketReport())


def report_drill(*, rank: int = 0, step: int = 0, called_off: str = "") -> bool:
    """Reports that this rank is about to kill itself, or why no rank will. Returns whether the report has arrived."""
    from seamark._protocol.messages.reports import DrillReport

    return send_report(DrillReport(rank, step, called_off))


def report_verdict(verdict: ResumeVerdict) -> None:
    """Reports the verdict on a resume. Without daemons, this rank prints it."""
    text, differs = _sendable(verdict.text), verdict.differs_at >= 0
    line = f"warning: {text}" if differs else f"resumed from step {verdict.resumed_from}; {text}"
    if verdict.rung:
        line = text
    if send_report(replace(verdict, text=text)):
        _write_to_rank_log(line)
    elif verdict.is_warning:
        _warn(line)
    else:
        print_line(line)


def report_losses(losses: Sequence[StepLoss]) -> None:
    """Reports losses for the plot on the job's page."""
    from seamark._protocol.messages.verdicts import LossReport

    send_report(LossReport(tuple(losses)), may_hurry=True)


def _name(directory: str | Path | None) -> str:
    return _sendable(urls.absolute(directory)) if directory else ""


def _sendable(text: str) -> str:
    """Redacts and truncates ``text`` for a report, and replaces the undecodable bytes that file names may contain."""
    return shortened(without_passwords(text), LONGEST_TEXT).encode(errors="replace").decode()


def _sendable_options(options: tuple[str, ...]) -> tuple[str, ...]:
    """Returns ``options``, or none if a report would change one of them, because that command would not work."""
    return options if all(_sendable(option) == option for option in options) else ()


def _warn(text: str) -> None:
    """Logs a warning, and prints it to stderr if logging does not. Without daemons, stderr is the job's terminal."""
    log.warning("%s", printable(text))
    handlers: list[object] = [*_handlers()] or [logging.lastResort]
    streams = [handler for handler in handlers if isinstance(handler, logging.StreamHandler)]
    levels = [handler.level for handler in streams if handler.stream is sys.stderr]
    if not (log.isEnabledFor(logging.WARNING) and any(level <= logging.WARNING for level in levels)):
        print_line(text)


def _handlers() -> list[logging.Handler]:
    return [*log.handlers, *(logging.root.handlers if log.propagate else [])]


def send_report(report: AnyReport, *, may_hurry: bool = False) -> bool:
    """Sends a report to the coordinator, if any, from any thread. Returns whether the agent has received it."""
    from seamark._protocol.messages.reports import RankReport

    return hand_over(RankReport, report=report, may_hurry=may_hurry)


def hand_over(kind: Callable[..., Any], *, may_hurry: bool = False, **fields: object) -> bool:
    """Sends the agent a ``kind`` message with this worker's identity and ``fields``. Returns whether it arrived."""
    global _agent_is_away
    try:
        worker = WorkerEnvironment.for_reports()
    except MissingEnvironmentError:
        return False
    if worker.alone:
        return False
    # Imported only here: a script that saves checkpoints without daemons needs no sockets.
    from seamark._worker.connection.agent_client import deliver

    message = kind(worker.job, worker.member, worker.incarnation, **fields)
    arrived = deliver(worker, message, AWAY_TIMEOUT_MS if may_hurry and _agent_is_away else ANSWER_TIMEOUT_MS)
    if arrived is not None:
        _agent_is_away = not arrived
    return bool(arrived)
