"""Pure tracking of how much work a fault would cost a job, now and over time, and whether the job has stalled.

Rank 0 reports which snapshots exist, and the saving ranks report their checkpoints. The age of a step is measured from
the first report that contains it, so the hosts' clocks don't matter.
"""

from __future__ import annotations

from seamark._protocol.messages import IN_MEMORY, ON_DISK, ON_OTHER_HOST, PLACES, KeptStep, Protection, SnapshotReport
from seamarkd.coordinator.model.training.pace import Curve
from seamarkd.coordinator.model.training.saves import Disk

STILL_AFTER = 30.0
"""Seconds without a step after which a job counts as stalled. The shortest default hang timeout is twice as long."""
LONGER_THAN_EVER = 1.5
"""A job counts as stalled only after this multiple of its longest earlier gap between steps, such as an evaluation."""
LATE_AFTER, LATE_FACTOR, LATE_STEPS = 120.0, 5, 5
"""Thresholds that the last snapshot's age must all exceed before snapshots count as stopped.

They are in seconds, in usual snapshot intervals, and in steps.
"""
NO_ROOM = "it takes no snapshots, because a host has no memory for them: each failure rolls back to a checkpoint"
NO_COPIES = (
    "no other host gets its snapshots, because one has too little memory: losing a host rolls back to a checkpoint"
)


class JobProtection:
    """Tracks how much work a failure would cost one job, and whether the job has stalled.

    Attributes:
        at_risk, snapshot, warm_spare: as in ``Pace``.
        is_between_loops: no steps are expected now.
        longest_gap: the most seconds between two reports of steps; 0 until there were two.
    """

    def __init__(self) -> None:
        self.at_risk = {place: Curve() for place in PLACES}
        self.snapshot, self.warm_spare = Curve(), Curve()
        self.is_between_loops = False
        self.longest_gap = 0.0
        self._report: SnapshotReport | None = None
        self._since: dict[str, tuple[int, float]] = {}
        """For each storage location, the step that it holds and when that step was first reported."""
        self._reported_at = self._next_save_at = 0.0
        self._stepped_at: float | None = None
        self._has_stepped = False
        """Whether a step has completed. No stall is reported earlier, because the first step may compile the model."""

    @property
    def state_bytes(self) -> int:
        """The size of the job's state; 0 if it is not known."""
        return self._report.state_bytes if self._report is not None else 0

    def interrupted(self) -> None:
        """Pauses stall detection while the ranks restart and restore their state."""
        self._stepped_at = None

    def forget_snapshots(self) -> None:
        """Forgets the in-memory snapshots, which may have been lost with a host or belong to an earlier run."""
        self._report = None
        self._since = {place: since for place, since in self._since.items() if place == ON_DISK}

    def restored(self, now: float, step: int, *, is_from_memory: bool) -> None:
        """Records that new processes have restored their state.

        The time until their first step counts as a normal gap.
        """
        self._stepped_at = now if self._stepped_at is None else self._stepped_at
        if is_from_memory and self._report is None:
            self._report, self._reported_at = SnapshotReport(step, in_memory=step), now
            self._note(now, IN_MEMORY, step)
        elif not is_from_memory:
            self.forget_snapshots()

    def stepped(self, now: float) -> None:
        """Records that the ranks have completed steps, and updates the longest gap between steps."""
        if self._stepped_at is not None:
            self.longest_gap = max(self.longest_gap, now - self._stepped_at)
        self._stepped_at, self._has_stepped = now, True

    def set_between_loops(self, now: float, is_between: bool) -> None:
        """Records whether the script is outside its training loops. That time does not count as a gap between steps."""
        if self.is_between_loops and self._stepped_at is not None:
            self._stepped_at = now
        self.is_between_loops = is_between

    def still_for(self, now: float) -> float:
        """Returns the seconds since the last step if the job is stalled, else 0; see ``JobStatus.still_for``."""
        gap = 0.0 if self._stepped_at is None or self.is_between_loops else now - self._stepped_at
        return gap if self._has_stepped and gap > max(STILL_AFTER, LONGER_THAN_EVER * self.longest_gap) else 0.0

    def saved(self, now: float, step: int) -> None:
        """Records that this job has saved a checkpoint of ``step``."""
        self._note(now, ON_DISK, step)

    def take(self, now: float, date: float, report: SnapshotReport, disk: Disk, *, has_spare: bool) -> None:
        """Records rank 0's snapshot report. ``date`` is ``now`` in Unix time."""
        # The ranks renew that number only at their votes, which may be a minute apart.
        if self._report is None or self._report.next_save != report.next_save:
            self._next_save_at = now + report.next_save
        self._report, self._reported_at = report, now
        self._note(now, IN_MEMORY, report.in_memory)
        self._note(now, ON_OTHER_HOST, report.on_other_host)
        for place, step in self._steps(disk).items():
            # Without a save, the loss of all hosts costs all steps.
            if step >= 0 or place == ON_DISK:
                self.at_risk[place].add(date, max(0, report.step - max(step, 0)))
        if report.seconds:
            self.snapshot.add(date, report.seconds)
        self.warm_spare.add(date, has_spare)

    def summary(self, now: float, disk: Disk) -> Protection:
        """Returns the job's ``Protection`` status. The caller fills in the warm spare and the directory."""
        kept = {
            place: KeptStep(step, self._age(now, place, step)) for place, step in self._steps(disk).items() if step >= 0
        }
        if (report := self._report) is None:
            return Protection(kept)
        newest = max((one.step for one in kept.values()), default=0)
        repeats, dropped = max(0, report.step - newest), self._why_dropped(report)
        loss = max(0, report.step - max(report.on_other_host, disk.step, 0))
        left = max(0, round(self._next_save_at - now)) if report.next_save >= 0 else -1
        cost = report.seconds, report.share
        return Protection(
            kept,
            repeats,
            report.wants_copies,
            *cost,
            dropped=dropped,
            host_loss=loss,
            next_save=left,
            state_bytes=report.state_bytes,
            memory_bytes=report.memory_bytes,
        )

    def _steps(self, disk: Disk) -> dict[str, int]:
        report = self._report or SnapshotReport(0)
        return {IN_MEMORY: report.in_memory, ON_OTHER_HOST: report.on_other_host, ON_DISK: disk.step}

    def _note(self, now: float, place: str, step: int) -> None:
        if place not in self._since or self._since[place][0] != step:
            self._since[place] = step, now

    def _age(self, now: float, place: str, step: int) -> float:
        known, since = self._since.get(place, (-1, now))
        return max(0.0, now - since) if known == step else -1.0

    def _why_dropped(self, report: SnapshotReport) -> str:
        if not report.has_room:
            return NO_ROOM
        interval = report.seconds / report.share if report.share else 0.0
        behind, waited = report.step - max(report.in_memory, 0), self._reported_at - self._since[IN_MEMORY][1]
        if behind > LATE_STEPS and waited > max(LATE_AFTER, LATE_FACTOR * interval):
            return "its snapshots have stopped, although training continues: the log of rank 0 may say why"
        return NO_COPIES if report.wants_copies and not report.has_room_for_copies else ""
