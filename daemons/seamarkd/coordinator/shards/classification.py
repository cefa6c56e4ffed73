"""Finds the kind of a shard's failure from the evidence (docs/data/shards.md).

Pure. ``retry.py`` decides what to do about each kind. The evidence is tried in this order, and the first that tells
something decides:

=======================  ====================================================================================
the worker's report      its kind
facts from the agent     the out-of-memory killer; a time-out; a preemption notice; a lost node
the end of the process   exit code 0 and some signals, as in ``_by_exit``
text                     the job's own patterns, then the default ones
nothing of these         exit code 1: transient; anything else: unknown
=======================  ====================================================================================
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from seamark._failures.cuda import says_context_lost
from seamark._failures.kinds import Kind, is_kind
from seamarkd.common.failure_patterns import DEFAULT_PATTERNS, LINE_EXAMINED, SHOWN, Pattern
from seamarkd.common.worker_exits import CRASHES, signal_name

TEXT_EXAMINED = 4_096
"""Characters of a text that are searched: half of them at its start, half at its end."""

REPORTED, FACT, EXIT, TEXT, DEFAULT = 0.95, 0.9, 0.7, 0.6, 0.3
"""Confidence in each kind of evidence. Only the order has a meaning."""

SIGNALS = CRASHES | {signal.SIGTERM, signal.SIGKILL}
"""Signals that are also recognized as exit code 128 plus their number, which is how a wrapping shell reports them."""


class Evidence(Struct, frozen=True, kw_only=True):
    """What is known about a failure. The defaults mean that nothing was observed."""

    reported: str = ""
    """The kind that the worker reported; any other text counts as no report."""
    reported_text: str = ""
    is_caught: bool = False
    """The script has called ``fail``."""
    batch: int | None = None
    """The batch that the worker ran."""
    samples: tuple[int, int] = (0, 0)
    """Positions of the batch in the shard, the end exclusive; (0, 0) if only its number is known."""
    oom_kill: bool = False
    """The counter ``oom_kill`` in ``memory.events`` of the worker's cgroup has risen."""
    notice: str = ""
    """The preemption notice, or why the node drains."""
    node_lost: bool = False
    status: int | None = None
    """The exit code, or minus the signal's number; None if the process lives or its end was not observed."""
    completed: bool = False
    """The function had returned before the process ended."""
    text: str = ""
    """A traceback, or the end of the log."""
    repeats: int = 0
    """How many earlier processes on this node were killed by the same signal."""
    timed_out: bool = False
    """The attempt took too long, or was ended because it hung."""


Suspicion = Literal["none", "after retries", "at once"]
"""Whether the batch may be the cause: no; yes, but only after all retries; or yes, as soon as it fails in a second
process."""


class Verdict(Struct, frozen=True):
    """The kind of a failure. ``evidence`` is a sentence that tells the user why."""

    kind: Kind
    evidence: str
    confidence: float
    suspicion: Suspicion = "none"


def classify(evidence: Evidence, patterns: Sequence[Pattern] = DEFAULT_PATTERNS) -> Verdict:
    """Finds the kind of a failure. ``patterns`` are tried in this order; see ``job_patterns``."""
    verdict = (
        _by_report(evidence)
        or _by_facts(evidence)
        or _by_exit(evidence)
        or _by_text(evidence, patterns)
        or _by_default(evidence)
    )
    return replace(verdict, suspicion=_suspicion(verdict, evidence))


def _by_report(evidence: Evidence) -> Verdict | None:
    if not is_kind(evidence.reported):
        return None
    at = "" if evidence.batch is None else f" at batch {evidence.batch}"
    return Verdict(evidence.reported, f"the worker reported {evidence.reported}{at}{_quoted(evidence)}", REPORTED)


def _by_facts(evidence: Evidence) -> Verdict | None:
    end = _end(evidence.status)
    if evidence.oom_kill:
        return Verdict("oom", f"the out-of-memory killer ended a process in its cgroup; it {end}", FACT)
    if evidence.timed_out:
        return Verdict("timeout", f"it took too long; it {end}", FACT)
    if evidence.notice:
        return Verdict("spot_preemption", f"its node is taken away ({_line(evidence.notice)}); it {end}", FACT)
    if evidence.node_lost and _signal(evidence.status) == signal.SIGTERM:
        return Verdict("spot_preemption", f"it {end} and its whole node went down", FACT)
    if evidence.node_lost:
        return Verdict("hardware", f"its node was lost; it {end}", FACT)
    return None


def _by_exit(evidence: Evidence) -> Verdict | None:
    signum, end = _signal(evidence.status), _end(evidence.status)
    if signum in (signal.SIGTERM, signal.SIGKILL):
        unexplained = "we did not send it, and no notice came" if signum == signal.SIGTERM else "we did not send it"
        if signum == signal.SIGKILL:
            unexplained += ", and neither did the out-of-memory killer"
        return Verdict("transient", f"it {end}: {unexplained}", EXIT)
    if evidence.status == 0:
        reported = "after it had reported completion" if evidence.completed else "without reporting completion"
        return Verdict("unknown", f"it {end} {reported}", EXIT)
    if signum in CRASHES:
        if evidence.repeats > 0:
            return Verdict("hardware", f"it {end}, as happened on this node before (times: {evidence.repeats})", EXIT)
        return Verdict("transient", f"it {end}, for the first time on this node", EXIT)
    return None


def _by_text(evidence: Evidence, patterns: Sequence[Pattern]) -> Verdict | None:
    texts = [examined for text in (evidence.reported_text, evidence.text) for examined in _examined(text)]
    lines = [line[:LINE_EXAMINED] for text in texts for line in text.splitlines()]
    for pattern in patterns:
        for line in reversed(lines):
            if pattern.regex.search(line):
                end = "" if _only_reported(evidence) else f"; it {_end(evidence.status)}"
                return Verdict(pattern.kind, f"it said {_line(line)!r}{end}", TEXT)
    return None


def _suspicion(verdict: Verdict, evidence: Evidence) -> Suspicion:
    """Decides whether the batch may have caused the failure.

    Bad data can crash a library, raise an unexpected exception, or need too much memory.
    """
    if evidence.notice or evidence.node_lost or evidence.timed_out:
        return "none"
    if verdict.kind == "oom" or _signal(evidence.status) == signal.SIGKILL:
        # A smaller batch may fit into memory. Without a counter, SIGKILL may come from the out-of-memory killer.
        return "after retries"
    if _signal(evidence.status) in CRASHES or says_context_lost(evidence.reported_text):
        return "at once"
    raised = evidence.reported_text != "" or (evidence.status or 0) > 0
    return "at once" if verdict.confidence == DEFAULT and raised else "none"


def _by_default(evidence: Evidence) -> Verdict:
    if _only_reported(evidence):
        return Verdict("unknown", f"the worker reported{_quoted(evidence)}", DEFAULT)
    end = _end(evidence.status)
    if evidence.status == 1:
        return Verdict("transient", f"it {end}, and no pattern matches its output{_quoted(evidence)}", DEFAULT)
    return Verdict("unknown", f"it {end}, and no pattern matches its output{_quoted(evidence)}", DEFAULT)


def _only_reported(evidence: Evidence) -> bool:
    """Whether the worker itself has reported the failure and its process lives."""
    return evidence.status is None and bool(evidence.reported_text.strip())


def _signal(status: int | None) -> int:
    """The signal that ended the process, also if a shell reported it as 128 plus its number; 0 for none."""
    if status is None:
        return 0
    if status < 0:
        return -status
    return status - 128 if status - 128 in SIGNALS else 0


def _end(status: int | None) -> str:
    if status is None:
        return "was not seen to end"
    if status >= 0:
        return f"exited with code {status}"
    try:
        return f"was killed by {signal_name(-status)}"
    except ValueError:
        return f"was killed by signal {-status}"


def _quoted(evidence: Evidence) -> str:
    text = evidence.reported_text.strip()
    # The last line of a traceback names the exception.
    said = _line(text.rpartition("\n")[2] if text.startswith("Traceback (") else text)
    return f": {said}" if said else ""


def _line(text: str) -> str:
    """The first line of a text, without characters that can't be printed."""
    first = text[:TEXT_EXAMINED].strip().partition("\n")[0]
    return "".join(character if character.isprintable() else " " for character in first[:SHOWN])


def _examined(text: str) -> tuple[str, ...]:
    half = TEXT_EXAMINED // 2
    return (text,) if len(text) <= TEXT_EXAMINED else (text[:half], text[-half:])
