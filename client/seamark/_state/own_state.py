"""The small objects of a training, which may differ by rank: a best loss, a generator, a hidden state, a metric.

Each rank copies them at three moments of a step, also into its host's memory. After a fault they are put back, and a
new process gets those of its own rank.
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
from seamark._torch.group import gather
from seamark._worker.host_memory import HostMemory
from seamark._worker.notices import tell_user

log = logging.getLogger("seamark.live")


LIMIT = 1 << 20
"""Bytes. A larger object is not copied, because that would slow down each step."""

KEPT_MOMENTS = 5


class Moment(IntEnum):
    """When a copy is made. `at` gives numbers that rise in the order of time."""

    COMMITTED = 0
    """The commit of the step before has run."""
    BEGIN = 1
    """The code after that commit has run too."""
    VOTE = 2
    """The gradients are complete."""

    def at(self, step: int) -> int:
        """This moment of a step."""
        return len(Moment) * step + self


@dataclass
class CopyHistory:
    """The latest copies of one rank."""

    copies: dict[int, dict[str, Any]] = field(default_factory=dict)
    """By moment and name: the bytes of an object, or their checksum."""
    changed_by_commit: set[str] = field(default_factory=set)
    differing: set[str] = field(default_factory=set)
    """The objects that were seen to differ by rank."""

    def checksums(self, last_moment: int) -> CopyHistory:
        """What the other ranks need to know."""
        copies = {moment: _checksums(found) for moment, found in self.copies.items() if moment <= last_moment}
        return CopyHistory(copies, self.changed_by_commit, self.differing)

    @property
    def latest(self) -> int:
        """The moment of the newest copy; lower than all moments if there is none."""
        return max(self.copies, default=-len(Moment))


class CatchUp(NamedTuple):
    """How the ranks get their objects of a step.

    Attributes:
        leader: the rank with the newest copy.
        taken: by rank, the objects that it takes from the leader. For all others it uses its own newest copy.
        lost: by rank, the objects that may be wrong nevertheless.
    """

    leader: int
    taken: list[set[str]]
    lost: list[set[str]]


def catch_up(histories: Sequence[CopyHistory], step: int, values: Collection[str]) -> CatchUp:
    """The plan, which each rank computes from the same checksums.

    Args:
        histories: by rank, up to the begin of the step.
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
    """This rank's copies.

    Args:
        objects: by name, what has a ``state_dict``.
        memory: the training's part of the host's memory; None if there is none.
        before: the copies that this process had before the fault, if it has lived through it.
    """

    def __init__(self, objects: Mapping[str, Any], memory: HostMemory | None, before: OwnState | None) -> None:
        self._rank = dist.get_rank()
        self._objects = objects
        self._area = memory.area(f"own objects {self._rank}") if memory else None
        self._history: CopyHistory = before._history if before else self._read()
        self.not_copied: set[str] = set()
        """The objects that are too large, sharded, or have other things than tensors and builtins."""
        self.values = {name for name, thing in objects.items() if isinstance(thing, Value)}
        """The objects that the script may change outside of a commit."""

    def keep(self, moment: Moment, step: int) -> None:
        """Copies the objects."""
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
        """The names of the objects that a fault puts back."""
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
        """The value of ``Metadata.of_each_rank``. All ranks call this together."""
        differing = self.compare() | self._objects.keys() & {RANDOM_NUMBERS}
        newest = self._history.copies.get(self._history.latest, {})
        told = gather({name: newest.get(name) for name in differing}) if differing else []
        return {name: [_as_tensor(rank[name]) for rank in told] for name in sorted(differing)}

    def start_from(self, step: int, saved: Any) -> None:
        """Begins with the loaded objects, and this rank's saved copies. All ranks call this together.

        Args:
            step: that of the loaded state.
            saved: its value of ``Metadata.of_each_rank``, on the ranks that have read it.
        """
        has_saved = gather(bool(saved))
        copies = {}
        if any(has_saved):
            copies = gather(saved if self._rank == has_saved.index(True) else None)[has_saved.index(True)]
        own = {name: ranks[self._rank % len(ranks)] for name, ranks in copies.items() if name in self._objects}
        self._load({name: bytes(memory_of(data)) for name, data in own.items() if data is not None})
        if self._rank == 0 and (moved := [name for name in own if len(copies[name]) != dist.get_world_size()]):
            tell_user(
                f"each rank had its own {', '.join(moved)}, and the number of ranks has changed: the ranks continue "
                "with those of the saved ranks with the same numbers"
            )
        self._history = CopyHistory(differing=set(own))
        self.keep(Moment.BEGIN, step)

    def recover(self, step: int) -> bool:
        """Puts the objects back to the begin of a step. All ranks call this together.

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
                f"rank {self._rank} was lost with its host or in a commit, and has an older value or that of another "
                f"rank for: {', '.join(sorted(plan.lost[self._rank]))}. So the result may differ"
            )
        if self._rank == 0 and (large := sorted(self.values & self.not_copied)):
            tell_user(
                f"{', '.join(large)} is not copied in each step, because it has more than {LIMIT >> 20} MB or other "
                "things than tensors and plain data. So the fault has not undone changes outside of live.commit(), "
                "and a new process has that of another rank"
            )
        return all(history.latest == Moment.BEGIN.at(step) for history in told)

    def put_back_values(self) -> None:
        """Undoes what the code before the loop has done to them, when it runs again after a fault."""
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
