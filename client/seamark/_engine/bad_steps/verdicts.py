"""Decides how to respond to a bad step. All ranks reach the same verdict from the same reports.

==================================  ==============  ============================================================
the ranks see                       the first time  when the step is computed again
==================================  ==============  ============================================================
a tensor has got NaN or inf         `REPEAT`        finite: `HARDWARE`. Not finite: `DATA`, or `SKIP` if asked for
one replica has left the rest       `OUTVOTED`      equal: `HARDWARE`. Not equal: `GOOD`, it is the script's doing
==================================  ==============  ============================================================
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from seamark._base.job_settings import BAD_STEPS

MOST_SKIPS = 10
"""The maximum number of consecutive skipped steps. Without it, a diverged model would skip all remaining steps."""
LONG_SEARCH = 64
"""If more steps than this are suspect, the bad step is located in two passes, the first with sparse snapshots."""

Groups = Sequence[Sequence[int]]
"""The replica groups, for the weights and for the optimizer state.

Each rank is mapped to the lowest rank whose values have always equalled its own.
"""


class BadStep(RuntimeError):
    """Triggers a restart, so that a bad step is recomputed from the last good state."""


class Outcome(Enum):
    """The classification of a checked step. The module docstring shows when each value applies."""

    GOOD = "good"
    REPEAT = "repeat"
    OUTVOTED = "outvoted"
    HARDWARE = "hardware"
    DATA = "data"
    SKIP = "skip"

    @property
    def goes_on(self) -> bool:
        """Whether the state may be kept."""
        return self in (Outcome.GOOD, Outcome.HARDWARE)


class Findings(NamedTuple):
    """The result of checking one rank's state.

    Attributes:
        host: the name of the rank's host.
        not_finite: the first tensor that was finite and is not now; empty if there is none.
        bad_gradients: for how many steps the rank's local gradient, before the all-reduce, has been non-finite.
        digests: one digest for the weights and one for the optimizer state; empty without checksums.
        moving: for the weights and for the optimizer state, the checksums of the tensors that earlier steps changed.
    """

    host: str = ""
    not_finite: str = ""
    bad_gradients: int = 0
    digests: Sequence[int] = ()
    moving: Sequence[Mapping[str, int]] = ()


class Case(NamedTuple):
    """A bad step that is being computed again.

    Attributes:
        step: the number of completed steps when the problem was detected.
        ranks: the world size.
        what: a description of the problem, as a sentence without its full stop.
        host: the host on which the problem originated; empty if unknown.
        pair: for replicas that differed, the index into the digests and two of the ranks.
        stride: the steps between two checks of the search.
    """

    step: int
    ranks: int
    what: str
    host: str = ""
    pair: tuple[int, int, int] | None = None
    stride: int = 1

    def examines(self, step: int) -> bool:
        """Returns whether locating the bad step requires a snapshot at ``step``."""
        return step >= self.step or (self.step - step) % self.stride == 0


class History(NamedTuple):
    """The record of bad steps, which is kept across restarts. A higher revision is newer.

    Attributes:
        skipped: the steps whose optimizer update is skipped.
        end: the reason why the job must abort; empty if it can continue.
    """

    revision: int = 0
    case: Case | None = None
    skipped: tuple[int, ...] = ()
    end: str = ""


class Verdict(NamedTuple):
    """The outcome, what the user is told, the new history, and the rank that reports a fault of its host, if any."""

    outcome: Outcome
    text: str
    history: History
    blamed: int | None = None


def mode_from(given: str | None, environ: Mapping[str, str]) -> str:
    """Returns the bad-step mode from the script's argument, or else from the environment.

    Raises a ValueError if it is not stop, skip or off.
    """
    if given not in (None, "stop", "skip", "off"):
        raise ValueError(f"bad_steps must be stop, skip or off, not {given!r}")
    return given or BAD_STEPS.read(environ)


def decide(
    history: History,
    good: int,
    step: int,
    reports: Sequence[Findings],
    groups: Groups,
    *,
    skips: bool,
    can_repeat: bool,
) -> Verdict:
    """Returns the verdict on the current state, given the findings of all ranks.

    Args:
        history: the bad steps so far.
        good, step: the steps that were done at the last good state, and that are done now.
        reports: each rank's findings.
        groups: the replica groups at the last good state; empty if the ranks were never compared.
        skips: whether to skip a step that is still bad when recomputed.
        can_repeat: whether the history outlives a restart.
    """
    # Other ranks get other batches, so their result says nothing about the first one.
    case = history.case if history.case and history.case.ranks == len(reports) else None
    closed = history._replace(revision=history.revision + 1, case=None)
    steps = f"step {step - 1}" if step - good <= 1 else f"one of the steps {good} to {step - 1}"
    stride = math.isqrt(step - good) if step - good > LONG_SEARCH else 1
    if any(report.not_finite for report in reports):
        origin = _origin(reports, groups)
        what = f"{steps} {_where_not_finite(reports, origin)}"
        if not can_repeat:
            return _end(closed, f"{what}. That state is not saved. Under seamark run, the step would be computed again")
        if case and not case.pair and step <= case.step:
            if case.stride == 1 or step - good <= 1:
                return _after_same_result(closed, step - 1, what, skips=skips)
            case = Case(step, len(reports), what)
        else:
            case = Case(step, len(reports), what, "" if origin is None else reports[origin].host, stride=stride)
        return Verdict(Outcome.REPEAT, f"{what}: it is computed again", closed._replace(case=case))
    is_compared = all(report.digests for report in reports)
    if case and step >= case.step and (is_compared or not case.pair):
        return _after_repeat(closed, case, reports)
    if is_compared and (case := _odd_replica(steps, step, reports, groups)):
        text = f"{case.what}: it is computed again, from the last state in which they were equal"
        return Verdict(Outcome.OUTVOTED, text, closed._replace(case=case._replace(stride=stride)))
    return Verdict(Outcome.GOOD, "", closed if history.case and history.case.ranks != len(reports) else history)


def regrouped(groups: Groups, reports: Sequence[Findings]) -> list[list[int]]:
    """Returns the replica groups after a good step. Ranks that have differed once never count as replicas again."""
    return [
        firsts_of([(first, report.digests[kind]) for first, report in zip(firsts, reports, strict=True)])
        for kind, firsts in enumerate(groups)
    ]


def firsts_of(values: Sequence[object]) -> list[int]:
    """Returns, for each rank, the lowest rank that has the same value."""
    firsts: dict[object, int] = {}
    return [firsts.setdefault(value, rank) for rank, value in enumerate(values)]


def imbalance(rank: int, groups: Groups, digests: Sequence[int]) -> int:
    """A rank's part of a sum that is 0 if all replicas are equal, as in ``sharing.balance``."""
    weights = (1 - firsts.count(rank) if firsts[rank] == rank else 1 for firsts in groups)
    return (sum(weight * digest for weight, digest in zip(weights, digests, strict=False)) + 2**63) % 2**64 - 2**63


def _origin(reports: Sequence[Findings], groups: Groups) -> int | None:
    """Returns the rank on which NaN or inf originated, or None if unknown.

    Such values spread with each collective, so only a comparison with replicas can reveal the origin.
    """
    if len(reports) == 1:
        return 0
    bad = [rank for rank, report in enumerate(reports) if report.not_finite]
    longest = max(report.bad_gradients for report in reports)
    earliest = [rank for rank, report in enumerate(reports) if report.bad_gradients == longest]
    if len(earliest) == 1 and len(bad) == len(reports):
        return earliest[0]
    suspects = earliest if len(earliest) == 1 else bad
    has_replica = bool(groups) and groups[0].count(groups[0][suspects[0]]) > 1
    return suspects[0] if len(suspects) == 1 and has_replica else None


def _where_not_finite(reports: Sequence[Findings], origin: int | None) -> str:
    bad = [rank for rank, report in enumerate(reports) if report.not_finite]
    rank = origin if origin is not None and origin in bad else bad[0]
    others = f" and {len(bad) - 1} more" if len(bad) > 1 else ""
    began = f", beginning on rank {origin}" if origin is not None and bad != [origin] else ""
    where = f"all ranks{began}" if began and len(bad) == len(reports) else f"rank {rank}{others}{began}"
    return f"has put NaN or inf into {reports[rank].not_finite} on {where}"


def _after_same_result(history: History, step: int, what: str, *, skips: bool) -> Verdict:
    what += ", also when it was computed again"
    cause = "The cause is in the data or the numerics, and no checkpoint has that state"
    if not skips:
        return _end(history, f"{what}. {cause}. To skip such steps, set {BAD_STEPS}=skip")
    if step in history.skipped:
        return _end(history, f"{what} without the optimizer's update. {cause}")
    if set(range(step - MOST_SKIPS, step)) <= set(history.skipped):
        return _end(history, f"{what}, as have the {MOST_SKIPS} steps before it. {cause}")
    return Verdict(Outcome.SKIP, f"{what}: its update is skipped", history._replace(skipped=(*history.skipped, step)))


def _after_repeat(history: History, case: Case, reports: Sequence[Findings]) -> Verdict:
    if case.pair:
        kind, one, other = case.pair
        if reports[one].digests[kind] != reports[other].digests[kind]:
            text = (
                f"{case.what}, also when it was computed again. So the script itself causes the difference, "
                "and training continues"
            )
            return Verdict(Outcome.GOOD, text, history)
    # The rank may have moved meanwhile.
    blamed = next((rank for rank, report in enumerate(reports) if case.host and report.host == case.host), None)
    where = f" of {case.host}" if case.host else ""
    text = f"{case.what}, but not when it was computed again. The cause may be nondeterminism, or the hardware{where}"
    return Verdict(Outcome.HARDWARE, text, history, blamed)


def _odd_replica(steps: str, step: int, reports: Sequence[Findings], groups: Groups) -> Case | None:
    """Finds a single rank that diverged from its replicas, in a tensor that all had so far updated identically.

    A tensor that has never changed may be equal by chance, as zeros and seeded weights are.
    """
    for kind, (firsts, now) in enumerate(zip(groups, regrouped(groups, reports), strict=True)):
        parts: dict[int, dict[int, list[int]]] = {}
        for rank, (first, new) in enumerate(zip(firsts, now, strict=True)):
            parts.setdefault(first, {}).setdefault(new, []).append(rank)
        for few, many in (sorted(part.values(), key=len) for part in parts.values() if len(part) == 2):
            own, theirs = reports[few[0]].moving[kind], reports[many[0]].moving[kind]
            names = [name for name, checksum in own.items() if theirs.get(name, checksum) != checksum]
            pair = kind, few[0], many[0]
            if names and len(few) == 1 < len(many):
                what = f"{steps} has made {names[0]} on rank {few[0]} differ from its {len(many)} replicas"
                return Case(step, len(reports), what, reports[few[0]].host, pair)
            # Two have no majority. If they begin to train apart, as in local SGD, more than one tensor differs.
            if len(many) == len(names) == 1 < len(own):
                what = f"{steps} has made {names[0]} differ between the replicas on the ranks {few[0]} and {many[0]}"
                return Case(step, len(reports), what, "", pair)
    return None


def _end(history: History, text: str) -> Verdict:
    return Verdict(Outcome.DATA, text, history._replace(end=text))
