"""Decides which snapshots to keep and which to restore. All ranks reach the same result from the same votes.

A step replaces an older one only after all ranks have confirmed it. If no staging buffer is free, a rank overwrites the
newest snapshot, while an older one is kept for the disk or for another host. With two buffers, there is therefore
always a step that all ranks have, even if some ranks run ahead.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple


class Version(NamedTuple):
    """Identifies a snapshot across all ranks.

    Attributes:
        step: the next step to compute.
        attempt: an id that changes after each failure, because a recomputed step may have a different result.
        ranks: the world size.
    """

    step: int
    attempt: str
    ranks: int


class StoredSnapshot(NamedTuple):
    """A rank's snapshot stored on a host, either as the original or as a replicated copy."""

    version: Version
    rank: int
    host: str


class Vote(NamedTuple):
    """The status that one rank contributes to a vote. Votes are summed, so each flag becomes a count of ranks.

    Attributes:
        missing: the rank has no snapshot of this step.
        unequal: the sum is 0 if the tensors that only one rank has copied are still equal on the others.
        sending: the rank is still sending or receiving a replicated snapshot.
        not_sent: the rank's last replication failed.
        resting: the rank's next replication is not due yet.
        writing: the rank is still writing a checkpoint.
        disk_is_due: a checkpoint is due.
        wants_anchor: an anchor is due.
        begins_epoch: the step is the first of an epoch.
        next_epoch: the step at which rank 0 expects the next epoch.
        accumulates: the rank is accumulating gradients, so the state could not be resharded.
        hidden: the rank's state can't be read in the middle of this step, so the next step should get the snapshot.
        asks: the rank requests a snapshot soon, because the script saved a checkpoint or a gradient contains NaN.
        next_vote, next_snapshot: the steps that rank 0 has planned.
        calm_vote: the step that rank 0 has planned in place of ``next_vote``, if the vote `is_calm`.
        watches: the rank needs frequent votes, because it can't call one or waits for something.
        microseconds: the rank's cost per snapshot.
        other_step: the sum is 0 if all ranks are at the same step.
        needs_plan: the rank has new tensors, which the ranks have to compare.
        needs_room: the size of the rank's state, or the memory for it, is no longer as planned.
        dropped: the rank has overwritten or freed its snapshot ``Kept.confirmed``.
        unready: the rank is still allocating a staging buffer.
        waits: a snapshot is long overdue, because all staging buffers are being saved or sent.
        leaves: the rank received SIGTERM.
        in_doubt: the rank takes no further snapshots, after an internal error or Ctrl-C.
        loop_ends: the rank's loop has ended.
        unchecked: the rank has not scanned its state for NaN and inf.
        not_finite: a weight or an optimizer tensor has a new NaN or inf.
        differs: the sum is 0 if all replicas still have equal weights and optimizers.
        has_records: the rank's trace has changed since it was sent to another host.
        unjudged: the rank has resumed, and the verdict on that is not known yet.
        compares: the rank has further repeated steps to compare.
        diverges: one of the rank's repeated steps differs from its first execution.
    """

    missing: int = 0
    unequal: int = 0
    sending: int = 0
    not_sent: int = 0
    resting: int = 0
    writing: int = 0
    disk_is_due: int = 0
    wants_anchor: int = 0
    begins_epoch: int = 0
    next_epoch: int = 0
    accumulates: int = 0
    hidden: int = 0
    asks: int = 0
    next_vote: int = 0
    next_snapshot: int = 0
    calm_vote: int = 0
    watches: int = 0
    microseconds: int = 0
    other_step: int = 0
    needs_plan: int = 0
    needs_room: int = 0
    dropped: int = 0
    unready: int = 0
    waits: int = 0
    leaves: int = 0
    in_doubt: int = 0
    loop_ends: int = 0
    unchecked: int = 0
    not_finite: int = 0
    differs: int = 0
    has_records: int = 0
    unjudged: int = 0
    compares: int = 0
    diverges: int = 0

    @property
    def is_calm(self) -> bool:
        """Whether nothing is under way whose end only a further vote would show."""
        copies = self.sending, self.writing, self.disk_is_due, self.unready, self.waits, self.dropped
        return not any((*copies, self.needs_plan, self.needs_room, self.unjudged, self.watches))


class Kept(NamedTuple):
    """The snapshots that the ranks keep.

    Attributes:
        confirmed: the newest one that all ranks have.
        mirrored: the newest one that survives the loss of any one host.
        sending: the one that is on its way to the other hosts.
        writing: the one that is being written to the disk.
    """

    confirmed: Version | None = None
    mirrored: Version | None = None
    sending: Version | None = None
    writing: Version | None = None

    def versions(self) -> set[Version]:
        """Returns the versions of all kept snapshots."""
        return {version for version in self if version is not None}

    def spare(self, slots: int) -> Version | None:
        """Returns the snapshot that the next one may overwrite if none of the ``slots`` staging buffers is free."""
        needed = (self.sending, self.writing, self.mirrored if slots > 1 else None)
        return None if self.confirmed in needed else self.confirmed

    def is_full(self, slots: int) -> bool:
        """Returns whether the next snapshot has to wait for the end of a write or a transfer."""
        return 0 < slots <= len(self.versions()) and self.spare(slots) is None

    def within(self, slots: int, *, mirrors: bool) -> Kept:
        """Returns the snapshots that stay with ``slots`` staging buffers. A write or a transfer may finish."""
        # Without buffers, an older snapshot would be restored in place of the newer states on the disk.
        confirmed = self.confirmed if slots else None
        has_place = slots > 1 or self.mirrored == confirmed
        return self._replace(confirmed=confirmed, mirrored=self.mirrored if mirrors and has_place else None)

    def after(self, vote: Vote, version: Version, *, mirrors: bool) -> Kept:
        """Returns the snapshots to keep after the vote on ``version``.

        If it becomes ``sending`` or ``writing``, the ranks start to replicate or save it.
        """
        confirmed, mirrored, sending, writing = self
        if vote.dropped:
            mirrored = None if mirrored == confirmed else mirrored
            confirmed = max(filter(None, (mirrored, sending, writing)), default=None)
        if sending and not vote.sending:
            mirrored, sending = mirrored if vote.not_sent else sending, None
        if not vote.writing:
            writing = None
        if not vote.missing and not vote.unequal:
            confirmed = version
            if mirrors and not sending and not vote.resting:
                sending = version
            if vote.disk_is_due and not vote.writing and not vote.accumulates:
                writing = version
        return Kept(confirmed, mirrored, sending, writing)


def restorable(stored: Iterable[StoredSnapshot], copies: int = 1) -> list[Version]:
    """Returns the versions for which every rank's snapshot is on at least ``copies`` hosts, newest first."""
    hosts: dict[Version, dict[int, set[str]]] = defaultdict(lambda: defaultdict(set))
    for version, rank, host in stored:
        hosts[version][rank].add(host)
    whole = (version for version, of in hosts.items() if all(len(of[rank]) >= copies for rank in range(version.ranks)))
    return sorted(whole, reverse=True)


class Restorable(NamedTuple):
    """The versions that have the snapshots of all ranks on one host at least, and on two. The newest come first."""

    complete: list[Version]
    mirrored: list[Version]

    @classmethod
    def of(cls, stored: Collection[StoredSnapshot]) -> Restorable:
        """Returns the versions that these snapshots make up."""
        return cls(restorable(stored), restorable(stored, copies=2))

    def kept_after_fault(self, restored: Version | None) -> Kept:
        """Returns the snapshots to keep when resuming from ``restored``. All later snapshots are dropped."""
        if restored is None:
            return Kept()
        return Kept(confirmed=restored, mirrored=next((each for each in self.mirrored if each <= restored), None))


def restorable_among(seen: Sequence[tuple[tuple[Version, int], ...]], hosts: Sequence[str]) -> Restorable:
    """Returns what can be restored, given the versions and ranks of the snapshots that each rank sees, and its host."""
    # In a shared directory, all ranks see all files, and two hosts are enough to know.
    views = {id(view): view for view in seen}
    viewers: dict[int, set[str]] = defaultdict(set)
    for view, host in zip(seen, hosts, strict=True):
        if len(viewers[id(view)]) < 2:
            viewers[id(view)].add(host)
    stored = [StoredSnapshot(*each, host) for key, view in views.items() for each in view for host in viewers[key]]
    return Restorable.of(stored)
