"""Applies the hang rule (``seamarkd.common.waits``) to the iterations of a wrapped function.

The lighthouse does this because it knows which ranks are in an iteration, and because a job without daemons has a
lighthouse but no coordinator.
"""

from __future__ import annotations

from collections.abc import Sequence

from seamark._protocol.messages import MemberStalled, Slot, Wait
from seamarkd.common.waits import JobWaits, Judgement


class Stalls:
    """Collects the stall reports of one group's ranks, and finds out when the group hangs."""

    def __init__(self) -> None:
        self._waits = JobWaits()
        self._step = 0
        """The highest step that a rank has reported in this iteration."""

    @property
    def has_reports(self) -> bool:
        """Whether a rank is stalled, or a wait is still shown."""
        return self._waits.has_reports

    @property
    def shown(self) -> Wait | None:
        """The wait that users see; None if there is none."""
        return self._waits.shown

    def report(self, now: float, report: MemberStalled) -> None:
        """Takes a report about a rank of the running iteration."""
        self._step = max(self._step, report.step)
        stalls = {} if report.stall is None else {report.member: [report.stall]}
        self._waits.report(now, [report.member], stalls)

    def find_hang(self, now: float, slots: Sequence[Slot]) -> Judgement | None:
        """Returns the expired wait if the ranks in ``slots`` hang. The same step then gets more time next."""
        found = self._waits.judge(now, slots, self._step, host_timeout=0.0)
        if found is None or found.deadline.left > 0:
            return None
        self._waits.hung(self._step, found.deadline)
        self.forget_reports()
        return found

    def forget_reports(self) -> None:
        """Drops all reports, because their iteration has ended."""
        self._waits.forget_reports()
        self._step = 0
