"""Finds the codes and fields that the sentences of the releases up to 0.7.0 imply."""

from __future__ import annotations

import re
import shlex
from typing import Any

from seamark._protocol import cause_codes
from seamark._protocol.messages import advice

type Json = dict[str, Any]

_BUCKET_IS_UNREACHABLE = "the bucket is unreachable"
_RUN_WITH = ", run the command with "
_WHOLE_LIST = "\nall of them: "
_REFUSAL = re.compile(f"--resume-(step|from)|{_RUN_WITH}|can't be resharded")
_EXITED = re.compile(r"(had started rank [^,]*, which )?exited with code \d+: ")
_NO_STORE = re.compile(r"^(\w+\.)*StoreUnreachableError\b", re.MULTILINE)
_PEER_IS_GONE = re.compile(r"gloo/transport.*Connection (closed|reset) by peer|NCCL error.*remote process exited")
_RAISED_AFTER = re.compile(r"\nraised after \d+ steps?\Z")
_AWAITED = re.compile(r"ranks? ([\d, ]+)(and \d+ more )?((is|are) waited for|ha(s|ve) made a different call)")
_CALLED_FROM = "  called from "
_BY_CLASS = {
    "seamark.snapshots.verdicts.BadStep": cause_codes.BAD_STEP,
    "seamark._objects.store.BucketUnreachableError": cause_codes.NO_BUCKET,
}


def code_of_cause(kind: str, text: str) -> str:
    """Returns the ``Cause.code`` for a cause that has none."""
    match kind:
        case "hang" if text.startswith("no rank makes progress"):
            return cause_codes.JOB_HANG
        case "node" if text.endswith("is gone"):
            return cause_codes.ONLY_SILENT
        case "injected" if text.startswith("drill: "):
            return cause_codes.DRILL
        case "signal" if text.endswith("because its host had no memory left"):
            return cause_codes.NO_MEMORY
        case "exception":
            return _code_of_exception(text) or cause_codes.OTHER
        case "exit" if _PEER_IS_GONE.search(text):
            return cause_codes.PEER_GONE
        case "exit" if _EXITED.match(text):
            return _code_of_exception(_EXITED.sub("", text, count=1)) or cause_codes.UNCAUGHT
    return cause_codes.OTHER


def _code_of_exception(text: str) -> str:
    first_line = text.partition("\n")[0]
    if first_line.startswith("seamark._objects.store.StoreError: ") and _BUCKET_IS_UNREACHABLE in first_line:
        return cause_codes.NO_BUCKET
    if _NO_STORE.search(text):
        return cause_codes.NO_STORE
    return _BY_CLASS.get(first_line.partition(":")[0], "")


def without_step_count(exception: str) -> str:
    """Returns the text of an exception without the last line that stood for ``Cause.is_own``."""
    return _RAISED_AFTER.sub("", exception)


def places_in(lines: list[str]) -> list[Json]:
    """Returns ``Failure.places`` for the lines after the first in the cause of a hang."""
    places: list[Json] = []
    for line in lines:
        if places and line.startswith(_CALLED_FROM):
            places[-1]["callers"].append(line.removeprefix(_CALLED_FROM))
        else:
            places.append({"text": line, "callers": []})
    return places


def awaited_in(lines: list[str]) -> list[int]:
    """Returns ``Failure.awaited`` for the same lines. A line names only the first eight of its ranks."""
    matches = filter(None, map(_AWAITED.match, lines))
    return sorted(int(rank) for match in matches for rank in match[1].split(","))


def coded_notes(texts: list[str]) -> list[Json]:
    """Returns those notes of a job that have a code or suggest options, as entries of ``coded_notes``."""
    notes = []
    for text in texts:
        code = _code_of_note(text)
        options = _suggested_options(text.partition(_WHOLE_LIST)[0])
        if code != advice.OTHER_NOTE or options:
            notes.append({"text": text, "code": code, "options": options})
    return notes


def _code_of_note(text: str) -> str:
    if text.startswith("not protected: "):
        return advice.NOT_PROTECTED
    if text.startswith("the cause is the script or its data, not a host"):
        return advice.NOT_THE_HOST
    if "SEAMARK_TRAINER_DIR=" in text:
        return advice.FOR_NEXT_JOB
    return advice.OTHER_NOTE


def code_of_end(state: str, result: str) -> str:
    """Returns the ``end_code`` of a job that has ended in ``state``, or is about to."""
    if state == "CANCELLED":
        return advice.INTERRUPTED_BY_USER if result == "stopped: Ctrl-C" else advice.OTHER_END
    if result.startswith("too few hosts have joined"):
        return advice.HOSTS_MISSING
    # The result of a failed job quotes an exception, which may be the script's own.
    if state == "FAILED" and _BUCKET_IS_UNREACHABLE in result and "StoreError: " in result:
        return advice.BUCKET_UNREACHABLE
    if state != "ABORTED":
        return advice.OTHER_END
    if _BUCKET_IS_UNREACHABLE in result:
        return advice.BUCKET_UNREACHABLE
    if "--stop-if-different has stopped" in result:
        return advice.STOPPED_AS_DIFFERENT
    return advice.REFUSED if _REFUSAL.search(result) else advice.OTHER_END


def options_of_end(state: str, result: str) -> list[str]:
    """Returns the ``end_options`` of such a job."""
    return _suggested_options(result) if state == "ABORTED" else []


def is_about_firewall(notice: str) -> bool:
    """Whether the notice of a job says that a firewall may block the agents' ports."""
    return "Nothing shows that this is no firewall" in notice


def has_ended_unseen(result: str) -> bool:
    """Whether the result of a job says that no node has reported it to a restored coordinator."""
    return result.startswith("no node has it any more")


def _suggested_options(text: str) -> list[str]:
    _, found, options = text.rpartition(_RUN_WITH)
    try:
        return shlex.split(options) if found else []
    except ValueError:
        return []  # A long text was cut off within quotes.
