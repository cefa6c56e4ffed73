"""Which snapshots the ranks keep, and which one they restore. All ranks compute the same from the same votes.

A rank overwrites no snapshot that is `Kept`, and a step is kept in place of an older one only after all ranks have said
that they have it. So at any moment there is a step that all ranks have, also if they are not in step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple


class Version(NamedTuple):
    """What the snapshots of all ranks have in common.

    Attributes:
        step: the next step to compute.
        attempt: is new after each fault, because a step that is computed again may have another result.
        ranks: their number.
    """

    step: int
    attempt: str
    ranks: int


class StoredSnapshot(NamedTuple):
    """A snapshot that a host has: that of one of its own ranks, or a copy."""

    version: Version
    rank: int
    host: str


class Vote(NamedTuple):
    """What a rank says in a vote. The ranks add their votes, so a flag becomes a number of ranks.

    Attributes:
        missing: it has no snapshot of this step.
        unequal: the sum is 0 if the tensors that only one rank has copied are still equal on the others.
        sending: it still sends or receives a copy.
        not_sent: its last copy has failed.
        resting: it is too early for its next copy.
        writing: it still writes to the disk.
        disk_is_due: it is time to write to the disk.
        accumulates: its gradients wait for an update, so the state could not be divided among other ranks.
        hidden: its state can't be read in the middle of this step, so the next one should get the snapshot.
        asks: it wants a snapshot soon, because the script has saved a checkpoint or has a gradient with NaN.
        next_vote, next_snapshot: the steps that rank 0 has planned.
        microseconds: that a snapshot costs it.
        other_step: the sum is 0 if all ranks are at the same step.
        needs_plan: it has new tensors, or less memory than was planned.
        leaves: it has got SIGTERM.
        loop_ends: its loop has no further step.
        unchecked: it has not searched its state for NaN and inf.
        not_finite: a weight, or a tensor of an optimizer, has got NaN or inf.
        differs: the sum is 0 if all replicas still have equal weights and optimizers.
    """

    missing: int = 0
    unequal: int = 0
    sending: int = 0
    not_sent: int = 0
    resting: int = 0
    writing: int = 0
    disk_is_due: int = 0
    accumulates: int = 0
    hidden: int = 0
    asks: int = 0
    next_vote: int = 0
    next_snapshot: int = 0
    microseconds: int = 0
    other_step: int = 0
    needs_plan: int = 0
    leaves: int = 0
    loop_ends: int = 0
    unchecked: int = 0
    not_finite: int = 0
    differs: int = 0


class Kept(NamedTuple):
    """The snapshots that no rank may overwrite.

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
        """All of them."""
        return {version for version in self if version is not None}

    def after(self, vote: Vote, version: Version, *, mirrors: bool) -> Kept:
        """What is kept once the ranks have voted on a new snapshot. They begin to send or write it if this says so."""
        confirmed, mirrored, sending, writing = self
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
    """The versions of which the snapshot of each rank is on so many hosts, newest first."""
    hosts: dict[Version, dict[int, set[str]]] = defaultdict(lambda: defaultdict(set))
    for version, rank, host in stored:
        hosts[version][rank].add(host)
    whole = (version for version, of in hosts.items() if all(len(of[rank]) >= copies for rank in range(version.ranks)))
    return sorted(whole, reverse=True)


def kept_after_fault(stored: Iterable[StoredSnapshot], restored: Version | None) -> Kept:
    """What the ranks keep when they go on from this snapshot. All later ones are dropped."""
    if restored is None:
        return Kept()
    mirrored = (version for version in restorable(stored, copies=2) if version <= restored)
    return Kept(confirmed=restored, mirrored=next(mirrored, None))
