"""The verdicts on a job's resumes, and its recorded losses. Both are bounded, and are part of the job's record."""

from __future__ import annotations

from itertools import groupby

from msgspec import Struct
from msgspec.structs import replace

from seamark._base.shortening import shortened
from seamark._protocol.messages import (
    DIFFERS,
    NOT_CHECKED,
    OUTCOMES,
    CheckSummary,
    ResumeCheck,
    ResumeVerdict,
    StepLoss,
)
from seamarkd.coordinator.model.jobs.notes import LONGEST_NOTE

CHECKS_KEPT = 20
"""The number of latest verdicts that a job keeps. It also keeps its first difference."""
CHECKS_IN_STATUS = 8
MOST_NAMES, LONGEST_NAME = 64, 200
LOSSES_OF_A_PASS = 64
MOST_LOSSES = 400


class JobChecks(Struct, frozen=True):
    """The verdicts of one job. ``counts`` and ``continues_from`` are as in ``CheckSummary``."""

    kept: list[ResumeCheck] = []
    counts: dict[str, int] = {}
    continues_from: int = 0

    @property
    def difference(self) -> ResumeCheck | None:
        """The first verdict that has found a difference."""
        return next((check for check in self.kept if check.verdict.outcome == DIFFERS), None)

    def is_known(self, verdict: ResumeVerdict, incident: int) -> bool:
        """Returns whether another rank has already reported that this resume differs.

        The ranks judge separately if the script leaves its loop before they have agreed.
        """
        if not self.kept or self.kept[-1].incident != incident:
            return False
        last = self.kept[-1].verdict
        return last.outcome == DIFFERS and last.resumed_from == verdict.resumed_from and last.rank != verdict.rank

    def has_fall(self, fall: ResumeVerdict) -> bool:
        """Returns whether a resume from the same step has restarted the job before, to reach the same rung."""
        earlier = (check.verdict for check in self.kept if check.verdict.restarts)
        return any((each.resumed_from, each.rung) == (fall.resumed_from, fall.rung) for each in earlier)

    def with_verdict(self, verdict: ResumeVerdict, incident: int, date: float) -> JobChecks:
        """Returns these verdicts and a new one, which follows the incident with this number, or none if it is 0."""
        verdict = _bounded(verdict)
        checks = [*self.kept, ResumeCheck(sum(self.counts.values()) + 1, incident, date, verdict)]
        difference = self.difference
        return JobChecks(
            kept=[*(check for check in checks[:-CHECKS_KEPT] if check is difference), *checks[-CHECKS_KEPT:]],
            counts=self.counts | {verdict.outcome: self.counts.get(verdict.outcome, 0) + 1},
            continues_from=self.continues_from if incident else verdict.resumed_from,
        )

    def summary(self) -> CheckSummary:
        """Returns what the job's status has of the verdicts."""
        latest, difference = [_brief(check) for check in self.kept[-CHECKS_IN_STATUS:]], self.difference
        return CheckSummary(self.counts, latest, _brief(difference) if difference else None, self.continues_from)


def thinned(losses: list[StepLoss]) -> list[StepLoss]:
    """Returns at most ``MOST_LOSSES`` of the losses, evenly spread over the steps, with the first and the last one."""
    kept, width = losses, 1
    if len(losses) > MOST_LOSSES:
        # The room for further losses keeps this from running at each report.
        while len(kept) > MOST_LOSSES * 3 // 4:
            kept, width = [*_one_of_each(losses[:-1], width), losses[-1]], 2 * width
    return kept


def _one_of_each(losses: list[StepLoss], width: int) -> list[StepLoss]:
    """Keeps the first of all consecutive losses that are in the same range of ``width`` steps."""
    return [next(alike) for _, alike in groupby(losses, lambda loss: loss.step // width)]


def _bounded(verdict: ResumeVerdict) -> ResumeVerdict:
    return replace(
        verdict,
        # A rank must not be able to add labels to the metrics.
        outcome=verdict.outcome if verdict.outcome in OUTCOMES else NOT_CHECKED,
        text=shortened(verdict.text, LONGEST_NOTE),
        not_restored=tuple(shortened(name, LONGEST_NAME) for name in verdict.not_restored[:MOST_NAMES]),
        suspects=tuple(shortened(name, LONGEST_NAME) for name in verdict.suspects[:MOST_NAMES]),
        before=verdict.before[:LOSSES_OF_A_PASS],
        again=verdict.again[:LOSSES_OF_A_PASS],
    )


def _brief(check: ResumeCheck) -> ResumeCheck:
    return replace(check, verdict=replace(check.verdict, not_restored=(), suspects=(), before=(), again=()))
