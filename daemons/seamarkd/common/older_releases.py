"""Reads the sentences of releases up to 0.6.0, whose messages and records have no codes.

No other module decides anything by the words of a sentence. Each function here leaves a message with codes as it is.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from seamark._base.shortening import RUN_WITH, UNPROTECTED, without_whole_list
from seamark._failures.kinds import PEER_IS_GONE
from seamark._protocol import cause_codes, messages
from seamark._protocol.messages import AbortJob, Cause, Failure, Incident, JobStatus, Note, SavingStep, advice
from seamarkd.common import last_lines
from seamarkd.common.jobs import ENDED, FAILED_STATES
from seamarkd.common.outcomes import after_quorum

# --- what ranks, agents and lighthouses have reported --------------------------------------------------------

_BUCKET_IS_UNREACHABLE = "the bucket is unreachable"
_REFUSAL = re.compile(f"--resume-(step|from)|{RUN_WITH}|can't be resharded")
_EXITED = re.compile(r"(had started rank [^,]*, which )?exited with code \d+: ")
_NO_STORE = re.compile(r"^(\w+\.)*StoreUnreachableError\b", re.MULTILINE)
_RAISED_AFTER = re.compile(r"raised after \d+ steps?")


def coded_cause(cause: Cause) -> Cause:
    """Returns a cause with its ``code`` and ``is_own``. It may also be a stored one, or have passed release 0.1.0."""
    if cause.code:
        return cause
    is_own = cause.kind == "exception" and _RAISED_AFTER.fullmatch(cause.text.rpartition("\n")[2]) is not None
    return replace(cause, code=_code_in(cause) or cause_codes.OTHER, is_own=is_own)


def as_stored(incident: Incident) -> Incident:
    """Returns an incident for the database, where a coordinator of release 0.1.0 may have to read it.

    That one refuses unknown fields. The outcome is therefore in the job's record, and a cause keeps its code only if
    its text would give another.
    """
    return replace(_with_causes(incident, _without_needless_code), outcome="")


def from_stored(incident: Incident, outcome: str) -> Incident:
    """Reverses `as_stored`. It also gives the causes of older releases their codes."""
    return replace(_with_causes(incident, coded_cause), outcome=outcome)


def _without_needless_code(cause: Cause) -> Cause:
    plain = replace(cause, code="", is_own=False)
    return plain if coded_cause(plain) == cause else cause


def _with_causes(incident: Incident, change: Callable[[Cause], Cause]) -> Incident:
    def changed(failures: list[Failure]) -> list[Failure]:
        return [replace(failure, cause=change(failure.cause)) for failure in failures]

    return replace(incident, failures=changed(incident.failures), consequences=changed(incident.consequences))


def _code_in(cause: Cause) -> str:
    text = cause.text
    match cause.kind:
        case "hang" if text.startswith("no rank makes progress"):
            return cause_codes.JOB_HANG
        case "node" if text.endswith("is gone"):
            return cause_codes.ONLY_SILENT
        case "injected" if text.startswith("drill: "):
            return cause_codes.DRILL
        case "signal" if text.endswith("because its host had no memory left"):
            return cause_codes.NO_MEMORY
        case "exception":
            return _code_of_exception(text)
        case "exit" if PEER_IS_GONE.search(text):
            return cause_codes.PEER_GONE
        case "exit" if exited := _EXITED.match(text):
            return _code_of_exception(text[exited.end() :]) or cause_codes.UNCAUGHT
    return ""


def _code_of_exception(text: str) -> str:
    first = text.partition("\n")[0]
    if is_older_bucket_error(first):
        return cause_codes.NO_BUCKET
    if _NO_STORE.search(text):
        return cause_codes.NO_STORE
    return cause_codes.BY_CLASS.get(first.partition(":")[0], "")


def is_older_bucket_error(exception: str) -> bool:
    """Whether the class and message in ``exception`` show an outage of a bucket, for which there was no class."""
    return exception.startswith("seamark._objects.store.StoreError: ") and _BUCKET_IS_UNREACHABLE in exception


def coded_note(text: str) -> Note:
    """Returns a note of an older release with its code and the options that it suggests."""
    code = advice.OTHER_NOTE
    if text.startswith(UNPROTECTED):
        code = advice.NOT_PROTECTED
    elif text.startswith("the cause is the script or its data, not a host"):
        code = advice.NOT_THE_HOST
    elif "SEAMARK_TRAINER_DIR=" in text:
        code = advice.FOR_NEXT_JOB
    return Note(text, code, _suggested_options(without_whole_list(text)))


def coded_abort(message: AbortJob) -> AbortJob:
    """Returns an abort with its code and the options that it suggests."""
    if message.code:
        return message
    code = advice.OTHER_END
    if _BUCKET_IS_UNREACHABLE in message.reason:
        code = advice.BUCKET_UNREACHABLE
    elif "--stop-if-different has stopped" in message.reason:
        code = advice.STOPPED_AS_DIFFERENT
    elif _REFUSAL.search(message.reason):
        code = advice.REFUSED
    return replace(message, code=code, options=_suggested_options(message.reason))


def is_about_firewall(notice: str) -> bool:
    """Whether the notice of a stored job says that a firewall may block the agents' ports."""
    return "Nothing shows that this is no firewall" in notice


def has_ended_unseen(result: str) -> bool:
    """Whether the result of a stored job says that no node has reported it to a restored coordinator."""
    return result.startswith("no node has it any more")


def _suggested_options(text: str) -> tuple[str, ...]:
    _, found, options = text.rpartition(RUN_WITH)
    try:
        return tuple(shlex.split(options)) if found else ()
    except ValueError:
        return ()  # A long text was cut off within quotes.


# --- what coordinators have decided --------------------------------------------------------------------------

_SAVING = re.compile(rf"{last_lines.SAVES} (\d+) to (.*)", re.DOTALL)
_QUEUED = re.compile(r"^waits in the queue behind |; lacks \d+ slots? on .*, used by ")
_CLOSING_CODES = {text: code for code, text in last_lines.CLOSING.items()}


def coded_status(status: JobStatus) -> JobStatus:
    """Returns a job's status with the codes and counts that an older coordinator does not send."""
    if status.activity:
        return status
    saving = _SAVING.fullmatch(status.sentence)
    ending = coded_result(status.state, status.result)
    notes = [coded_note(text) for text in (*status.notes, status.notice) if text]
    return replace(
        status,
        activity=messages.IS_SAVING if saving else _activity(status.sentence),
        saving=SavingStep(int(saving[1]), saving[2]) if saving else None,
        outcomes=_counted_outcomes(status),
        end_code=ending.code,
        end_options=ending.options,
        coded_notes=[note for note in notes if note.code or note.options],
        last_lines=[_last_line(text) for text in status.saved.splitlines()],
    )


def _activity(sentence: str) -> str:
    if sentence.startswith(last_lines.NO_PROGRESS):
        return messages.IS_STALLED
    if _QUEUED.search(sentence):
        return messages.IS_QUEUED
    return last_lines.ROUTINE.get(sentence, messages.IS_OTHERWISE_BUSY)


def coded_result(state: str, result: str) -> Note:
    """Returns the result of a job that an older coordinator has ended, with its code and options."""
    if state not in ENDED:
        return Note(result)
    if state == "CANCELLED":
        return Note(result, coded_stop(result))
    if result.startswith(last_lines.TOO_FEW_HOSTS):
        return Note(result, messages.HOSTS_MISSING)
    if state == "SUCCEEDED":
        return Note(result, messages.OTHER_END)
    abort = coded_abort(AbortJob("job", "rank", "process", result))
    if state == "ABORTED":
        return Note(result, abort.code, abort.options)
    # The result of a failed job quotes an exception, which may be the script's own.
    is_bucket = abort.code == messages.BUCKET_UNREACHABLE and "StoreError: " in result
    return Note(result, messages.BUCKET_UNREACHABLE if is_bucket else messages.OTHER_END)


def coded_stop(reason: str) -> str:
    """Returns the code for the reason with which an older command has stopped a job."""
    return messages.INTERRUPTED_BY_USER if reason.removeprefix("stopped: ") == "Ctrl-C" else messages.OTHER_END


def _last_line(text: str) -> Note:
    if text in _CLOSING_CODES:
        return Note(text, _CLOSING_CODES[text])
    code = messages.SMALLER_BATCH if text.startswith(last_lines.LESS_MEMORY) else ""
    return Note(text, code, coded_note(text).options)


def _counted_outcomes(status: JobStatus) -> dict[str, int]:
    """Estimates the outcomes from the counters of an older coordinator, in which one restart may be counted twice."""
    ended = min(status.incidents, status.state in FAILED_STATES)
    total = max(status.incidents - ended, status.restarts, status.process_restarts, status.generation)
    others = total - status.generation
    replaced = max(0, status.process_restarts - status.generation) if status.restarts else others
    counts = {
        messages.REPAIRED: others - replaced,
        messages.REPLACED: replaced,
        messages.ALL_RESTARTED: status.generation,
        messages.ENDED_THE_JOB: ended,
    }
    return {outcome: count for outcome, count in counts.items() if count}


def with_outcomes(incidents: Sequence[Incident], *, has_failed: bool = False) -> list[Incident]:
    """Returns a job's incidents with the outcomes that an older coordinator has not recorded."""
    return [
        one if one.outcome else replace(one, outcome=_outcome(one, is_last=has_failed and one is incidents[-1]))
        for one in incidents
    ]


def _outcome(incident: Incident, *, is_last: bool) -> str:
    has_resumed = any(stamps.first_step >= 0 or stamps.state_source for stamps in incident.stamps.values())
    if is_last and not has_resumed:
        return messages.ENDED_THE_JOB
    if incident.next_iteration >= 0:
        return after_quorum(incident)
    is_replaced = any(failure.member in incident.started for failure in incident.failures)
    # Incidents of release 0.3.0 don't name their generation.
    if incident.ended_generation >= 0 or (incident.stamps and not is_replaced):
        return messages.ALL_RESTARTED
    return messages.REPLACED if is_replaced else messages.UNDECIDED
