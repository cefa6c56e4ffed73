"""Keeps a run's small rank-local objects, such as a best loss, an RNG, a hidden state or a metric.

Each rank copies these objects at three points in a step, and also writes the copies to host memory. After a fault the
objects are restored, and a replacement process gets the copies of its own rank.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from seamark._state.checksums import hash_bytes
from seamark._state.encoding import NotCopied, from_bytes, memory_of, to_bytes
from seamark._state.random_numbers import RANDOM_NUMBERS
from seamark._state.stateful import Value
from seamark._torch.group import gather, of_rank
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import HostMemory

log = logging.getLogger("seamark.live")


LIMIT = 1 << 20
"""The maximum size in bytes of an object that is copied. Copying larger objects would slow down each step."""

KEPT_MOMENTS = 5


class Moment(IntEnum):
    """A point in a step at which the rank-local objects are copied."""

    COMMITTED = 0
    """The previous step's commit has run."""
    BEGIN = 1
    """The start of the step: the code following the previous commit has run."""
    VOTE = 2
    """The gradients are complete."""

    def at(self, step: int) -> int:
        """Returns a chronological sequence number for this moment in ``step``."""
        return len(Moment) * step + self


@dataclass
class CopyHistory:
    """The latest copies of one rank's local objects."""

    copies: dict[int, dict[str, Any]] = field(default_factory=dict)
    """By moment and name: the bytes of an object, or their checksum."""
    changed_by_commit: set[str] = field(default_factory=set)
    differing: set[str] = field(default_factory=set)
    """The objects that were seen to differ by rank."""

    def checksums(self, last_moment: int) -> CopyHistory:
        """Returns the history up to ``last_moment`` with checksums instead of data, to send to other ranks."""
        copies = {moment: _checksums(found) for moment, found in self.copies.items() if moment <= last_moment}
        return CopyHistory(copies, self.changed_by_commit, self.differing)

    @property
    def latest(self) -> int:
        """The moment of the newest copy; lower than all moments if there is none."""
        return max(self.copies, default=-len(Moment))


class CatchUp(NamedTuple):
    """The plan for restoring each rank's local objects at the start of a step.

    Attributes:
        leader: the rank with the newest copy.
        taken: by rank, the objects that it takes from the leader. For all others it uses its own newest copy.
        lost: by rank, the objects that may be wrong nevertheless.
    """

    leader: int
    taken: list[set[str]]
    lost: list[set[str]]


def catch_up(histories: Sequence[CopyHistory], step: int, values: Collection[str]) -> CatchUp:
    """Plans how to restore the rank-local objects. Every rank gets the same plan from the same checksums.

    Args:
        histories: each rank's history, up to the start of the step.
        step: the next step.
        values: the objects that may differ by rank, even if all comparisons have found them equal.
    """
    leader = max(range(len(histories)), key=lambda rank: histories[rank].latest)
    ahead = histories[leader]
    newest = ahead.copies.get(ahead.latest, {})
    differing = set().union(*(history.differing for history in histories))
    by_commit = set().union(*(history.changed_by_commit for history in histories))
    plan = CatchUp(leader, [], [])
    for history in histories:
        if history.latest < Moment.VOTE.at(step - 1):
            plan.taken.append(set(newest))
            plan.lost.append(newest.keys() & {*differing, *values})
            continue
        own, then = history.copies[history.latest], ahead.copies.get(history.latest, {})
        missed = {name for name in newest if then.get(name) != newest[name]}
        if history.latest < Moment.COMMITTED.at(step):
            missed |= by_commit & differing
        plan.taken.append({name for name in missed - differing if own.get(name) == then.get(name)})
        plan.lost.append(missed - plan.taken[-1])
    return plan


class OwnState:
    """Copies this rank's small objects during each step, and restores them after a fault.

    Args:
        objects: the objects by name, each with a ``state_dict``.
        memory: the run's area in host memory; None if there is none.
        before: the copies that this process had before the fault, if it survived.
    """

    def __init__(self, objects: Mapping[str, Any], memory: HostMemory | None, before: OwnState | None) -> None:
        self._rank = dist.get_rank()
        self._objects = objects
        self._area = memory.area(f"own objects {self._rank}") if memory else None
        self._history: CopyHistory = before._history if before else self._read()
        self.not_copied: set[str] = set()
        """Names of objects that are too large, are sharded, or contain more than tensors and builtins."""
        self.values = {name for name, thing in objects.items() if isinstance(thing, Value)}
        """The objects that the script may change outside of a commit."""

    def keep(self, moment: Moment, step: int) -> None:
        """Copies the objects for the given moment of ``step``, and writes the history to host memory."""
        if not self._objects and moment is not Moment.BEGIN:
            return
        history = self._history
        before = history.copies.get(history.latest, {})
        # Equal bytes become the same object, which the header then has only once.
        now = {name: before[name] if before.get(name) == data else data for name, data in self._copies().items()}
        if moment is Moment.COMMITTED:
            history.changed_by_commit |= {name for name in now if now[name] != before.get(name)}
        earlier = [entry for entry in history.copies.items() if entry[0] < moment.at(step)]
        history.copies = dict([*earlier[1 - KEPT_MOMENTS :], (moment.at(step), now)])
        if self._area is not None:
            try:
                self._area.write_header(pickle.dumps(history))
            except OSError as error:
                # A new process finds that the copy is too old, and says what it has lost.
                log.error("this rank's own objects are not kept in the host's memory: %s", error)
                self._area = None

    @property
    def copied(self) -> set[str]:
        """The names of the objects that are restored after a fault."""
        return self._objects.keys() - self.not_copied

    def compare(self) -> set[str]:
        """The objects whose newest copies differ by rank. All ranks call this together."""
        if not self._objects:
            return set()
        told = gather(_checksums(self._history.copies[self._history.latest]))
        differing = {name for name in self._objects if len({rank.get(name) for rank in told}) > 1}
        self._history.differing |= differing
        return differing

    def to_save(self) -> dict[str, list[torch.Tensor | None]]:
        """Gathers the rank-local objects for ``Metadata.of_each_rank``. Must be called on all ranks."""
        differing = self.compare() | self._objects.keys() & {RANDOM_NUMBERS}
        newest = self._history.copies.get(self._history.latest, {})
        told = gather({name: newest.get(name) for name in differing}) if differing else []
        return {name: [_as_tensor(rank[name]) for rank in told] for name in sorted(differing)}

    def start_from(self, step: int, saved: Any) -> None:
        """Loads this rank's saved copies, if any, and starts a new history at ``step``. Must be called on all ranks.

        Args:
            step: the step of the loaded state.
            saved: that state's ``Metadata.of_each_rank``, on the ranks that have read it.
        """
        has_saved = gather(bool(saved))
        copies = {}
        if any(has_saved):
            copies = of_rank(has_saved.index(True), saved)
        own = {name: ranks[self._rank % len(ranks)] for name, ranks in copies.items() if name in self._objects}
        self._load({name: bytes(memory_of(data)) for name, data in own.items() if data is not None})
        if self._rank == 0 and (moved := [name for name in own if len(copies[name]) != dist.get_world_size()]):
            tell_user(
                f"each rank had its own {', '.join(moved)}, and the number of ranks has changed: each rank resumes "
                "with the values saved under its rank number"
            )
        self._history = CopyHistory(differing=set(own))
        self.keep(Moment.BEGIN, step)

    def recover(self, step: int) -> bool:
        """Restores the objects to their state at the start of ``step``. Must be called on all ranks.

        Returns:
            Whether the code after the last commit has run on all ranks.
        """
        told: list[CopyHistory] = gather(self._history.checksums(Moment.BEGIN.at(step)))
        plan = catch_up(told, step, self.values)
        copies = {}
        if told[self._rank].latest >= Moment.VOTE.at(step - 1):
            copies = self._history.copies[told[self._rank].latest]
        if taken := set().union(*plan.taken):
            offered = gather({name: copies.get(name) for name in taken} if self._rank == plan.leader else None)
            copies = {**copies, **{name: offered[plan.leader][name] for name in plan.taken[self._rank]}}
        self._load({name: data for name, data in copies.items() if data is not None})
        self._history.differing = set().union(*(history.differing for history in told))
        self.keep(Moment.BEGIN, step)
        if plan.lost[self._rank]:
            tell_user(
                f"could not restore {', '.join(sorted(plan.lost[self._rank]))} on rank {self._rank}, which was lost "
                "with its host or in a commit. The values may be stale or come from another rank, so the result may "
                "differ"
            )
        if self._rank == 0 and (large := sorted(self.values & self.not_copied)):
            tell_user(
                f"{', '.join(large)} is not copied in each step, because it has more than {LIMIT >> 20} MB or objects "
                "other than tensors and plain data. Changes outside of live.commit() were therefore not rolled back "
                "after the failure, and a replacement process gets another rank's value"
            )
        return all(history.latest == Moment.BEGIN.at(step) for history in told)

    def put_back_values(self) -> None:
        """Restores the objects in `values`, undoing changes by setup code that ran again after a fault."""
        newest = self._history.copies[self._history.latest]
        self._load({name: data for name, data in newest.items() if name in self.values})

    def _copies(self) -> dict[str, bytes]:
        copies = {}
        for name in self.copied:
            try:
                copies[name] = to_bytes(self._objects[name].state_dict(), LIMIT)
            except NotCopied:
                self.not_copied.add(name)
        return copies

    def _load(self, copies: Mapping[str, bytes]) -> None:
        now = self._copies()
        for name, data in copies.items():
            if now.get(name) != data:
                self._objects[name].load_state_dict(from_bytes(data))
                self.not_copied.discard(name)

    def _read(self) -> CopyHistory:
        header = self._area.read_header() if self._area else b""
        history: CopyHistory = pickle.loads(header) if header else CopyHistory()
        return history


def _checksums(copies: Mapping[str, bytes]) -> dict[str, int]:
    return {name: hash_bytes(data) for name, data in copies.items()}


def _as_tensor(data: bytes | None) -> torch.Tensor | None:
    return None if data is None else torch.frombuffer(bytearray(data), dtype=torch.uint8)
