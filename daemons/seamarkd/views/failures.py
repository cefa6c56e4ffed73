"""Human-readable descriptions of failures: what failed, why, when, and what to check."""

from __future__ import annotations

import signal
from collections.abc import Iterable

from seamark._base.shortening import listed
from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    ALL_RESTARTED,
    CONTINUED_WITHOUT,
    ENDED_THE_JOB,
    OVERTAKEN,
    REPAIRED,
    REPLACED,
    UNDECIDED,
    Failure,
    Incident,
    Incidents,
)
from seamarkd.common.detectors import LOST_NODE, bad_step_in, is_bad_step, is_drill, is_planned, kind_in_words
from seamarkd.common.jobs import first_line
from seamarkd.common.worker_exits import CRASHES

A_BAD_STEP = "a bad step: "
OUTCOME_WORDS = {
    REPAIRED: "all ranks restarted in process",
    REPLACED: "each lost rank was replaced",
    ALL_RESTARTED: "all processes were restarted",
    CONTINUED_WITHOUT: "the job continued without the lost ranks",
    ENDED_THE_JOB: "this failure ended the job",
    OVERTAKEN: "the job was stopped or restarted for another reason before it had recovered",
    UNDECIDED: "the job has not recovered from it",
}


def describe(failure: Failure, *alike: Failure) -> str:
    """Describes a failure in one line, together with those that other ranks have had ``alike``.

    Planned joins and departures, and bad-step rollbacks, blame no rank.
    """
    text = first_line(failure.cause.text)
    if is_bad_step(failure.cause):
        return f"{A_BAD_STEP}{bad_step_in(text)}"
    if failure.cause.kind in ("joined", "restart") or is_drill(failure.cause):
        return text
    verb = kind_in_words(failure)
    if is_planned(failure):
        verb = "leave" if alike else "leaves"
    return f"{subject_of(failure, *alike)} {verb}: {text}"


def grouped(failures: Iterable[Failure]) -> list[list[Failure]]:
    """Groups the failures of ranks that differ only in their rank and node, in the order of each group's first one."""
    groups: dict[tuple[str, str, str], list[Failure]] = {}
    for failure in failures:
        other_member = failure.member if failure.rank < 0 else ""
        groups.setdefault((failure.kind, failure.cause.text, other_member), []).append(failure)
    return list(groups.values())


def further_failures(incident: Incident) -> list[Failure]:
    """Returns an incident's failures after the first. A bad step counts once, although every rank reports it."""
    first, *others = incident.failures
    return [other for other in others if not (is_bad_step(first.cause) and is_bad_step(other.cause))]


def outcome_in_words(outcome: str) -> str:
    """Describes the outcome of an incident."""
    return OUTCOME_WORDS.get(outcome, outcome)


def what_followed(incident: Incident) -> list[str]:
    """Describes the outcome of an incident, with each replacement that no quorum has followed."""
    alone = [
        f"only {subject_of(failure)} was restarted: forked "
        f"{max(0.0, incident.started[failure.member] - began_at(failure)) * 1e3:.1f} ms later, seen by "
        f"{failure.detector}"
        for failure in incident.failures
        if failure.member in incident.started
    ]
    is_alone = incident.outcome == REPLACED and incident.next_iteration < 0
    return alone if is_alone and alone else [outcome_in_words(incident.outcome)]


def has_phases(incident: Incident) -> bool:
    """Whether the ranks have restarted in process after an incident, so that the phases of that restart are shown."""
    # The ranks may still come together while the coordinator stops them.
    return incident.next_iteration >= 0 and incident.outcome not in (ENDED_THE_JOB, OVERTAKEN)


def subject_of(failure: Failure, *alike: Failure) -> str:
    """Names what failed: ranks and their nodes, the TCPStore service, or another member."""
    if failure.rank >= 0:
        ranks = sorted({each.rank for each in (failure, *alike)})
        nodes = dict.fromkeys(each.node for each in (failure, *alike))
        return f"{'ranks' if len(ranks) > 1 else 'rank'} {listed(ranks)} on {listed(nodes)}"
    return "the TCPStore service" if failure.cause.kind == "store" else failure.member


def first_check(failure: Failure) -> str:
    """Returns a troubleshooting hint for a native crash, an external signal or a lost node, else an empty string."""
    cause, node = failure.cause, failure.node
    if cause.kind == "signal" and cause.status in CRASHES:
        return "It crashed in native code. Its log has the Python stack if you use the wrapper or PYTHONFAULTHANDLER=1."
    if cause.kind == "signal" and cause.status > 0 and cause.code != cause_codes.NO_MEMORY:
        if cause.status != signal.SIGKILL:
            return "Another program or a user has sent this signal, not Seamark."
        return (
            f"Seamark did not send this signal. If the kernel did, dmesg on {node} says so. Otherwise it was another "
            "program or a user."
        )
    if cause.kind == "node" and failure.detector in LOST_NODE:
        return f"seamark status tells whether {node} is back. If not: is it on, and does its agent run?"
    return ""


def began_at(failure: Failure) -> float:
    """When a failure happened, or when it was detected if that is all that is known."""
    return failure.occurred_at if failure.occurred_at >= 0 else failure.detected_at


def dates_of(answer: Incidents) -> dict[int, float]:
    """The Unix times of incidents by their numbers, as far as the coordinator knows them."""
    return {incident.number: at for incident, at in zip(answer.incidents, answer.dates, strict=False) if at >= 0}
