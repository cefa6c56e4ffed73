"""The positions of all ranks in their data, which survive faults.

At each commit a rank writes its position into its host's memory, where a new process finds it. If the host is lost, the
new process takes the position of the last saved state, and skips as many batches as the other ranks have taken since.
If the number of ranks has changed, they continue after as many samples as before.
"""

from __future__ import annotations

import contextlib
import logging
import pickle
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.utils.data import IterableDataset

from seamark._state import legacy
from seamark._state.loaders.batches import Batch, Batches
from seamark._state.loaders.process_loaders import expect_workers, running_workers, watch_loaders
from seamark._state.random_numbers import mixed_seed
from seamark._state.schema import Position
from seamark._torch.group import gather, host_group, on_all_ranks
from seamark._worker.host_memory import HostMemory
from seamark._worker.notices import tell_user

log = logging.getLogger("seamark.live")


Saved = tuple[int, list[list[tuple[Any, ...]]]]
"""A step, and the positions of each rank at its begin, one for each loader. A checkpoint holds no named tuples."""


class Division(NamedTuple):
    """How the ranks divide the samples of a loader.

    Attributes:
        ranks: their number.
        samples: in one batch of each rank together; ``ranks`` if the loader has no ``batch_size``.
        in_turns: they take turns in one order of the samples, which does not depend on their number.
    """

    ranks: int
    samples: int
    in_turns: bool

    @classmethod
    def of(cls, loader: object, ranks: int) -> Division:
        """Returns how the samples of ``loader`` are sharded in a job with ``ranks`` ranks."""
        batches = getattr(loader, "batch_sampler", None)
        sampler = getattr(batches, "sampler", None)
        size = _batch_size(loader)
        # A subclass may have any order.
        if size and type(sampler).__name__ in ("DistributedSampler", "StatefulDistributedSampler"):
            return cls(ranks, size * sampler.num_replicas, in_turns=True)  # type: ignore[union-attr]
        return cls(ranks, (size or 1) * ranks, in_turns=False)


class Positions:
    """This rank's position in each of its loaders, at the begin of the latest steps.

    Args:
        memory: the training's part of the host's memory; None if there is none.
        before: the positions that this process had before the fault, if it has lived through it.
    """

    def __init__(self, memory: HostMemory | None, before: Positions | None) -> None:
        self._rank = dist.get_rank()
        self._area = memory.area(f"positions {self._rank}") if memory else None
        self._loaders: list[Batches[Any]] = []
        self._known: dict[int, list[Position]] = before._known if before else self._read()
        self.saved: Saved | None = before.saved if before else None
        """The positions of all ranks at the last saved state."""

    def open(self, loader: Iterable[Batch], step: int, seed: int | None) -> Batches[Batch]:
        """The batches of a loader from this step on. All ranks call this together."""
        number = len(self._loaders)
        if number and seed is not None:
            # Otherwise two loaders of equal length would shuffle alike.
            seed = mixed_seed(seed, number, -1)
        division = Division.of(loader, dist.get_world_size())
        position, behind = self._find(step, number, division)
        position = fitted(position, loader, division)._replace(rank=self._rank)
        batches = Batches(loader, position, seed, self._rank, on_all_ranks)
        batches.skip(behind)
        # The state may be saved before the next commit.
        self._known.setdefault(step, [])[number : number + 1] = [batches.position()]
        self._loaders.append(batches)
        return batches

    def _find(self, step: int, number: int, division: Division) -> tuple[Position, int]:
        """This rank's latest position in a loader, and the batches that it has taken since. All ranks call this."""
        own = self._at(step, number)
        saved_at = self.saved[0] if self.saved and self.saved[0] <= step else -1
        # With many ranks, their whole positions are megabytes.
        told, steps = zip(*gather((own and _counts(own), saved_at)), strict=True)
        if any(position and position.rank != rank for rank, position in enumerate(told)):
            # The ranks have other numbers than before.
            by_rank = {position.rank: position for position in gather(own) if position}
            own, is_missing = by_rank.get(self._rank), not by_rank.keys() >= set(range(len(told)))
        else:
            is_missing = not all(told)
        if is_missing and max(steps) >= 0:
            self._share_saved(steps.index(max(steps)))
        if own is not None:
            return own, 0
        ranks = self.saved[1] if self.saved and max(steps) >= 0 else []
        saved = [Position(*of_rank[number]) for of_rank in ranks if number < len(of_rank)]
        older = saved[self._rank % len(saved)] if saved else Position(division=tuple(division))
        older = legacy.with_division(legacy.with_states(older), len(saved), division)
        others = [position for position in told if position]
        if not others:
            if step and not saved:
                tell_user(f"the state of step {step} has no position in a loader of live.data(): it begins anew")
            return older, 0
        if any(len({position.total for position in some}) > 1 for some in (others, saved)):
            tell_user(
                "a rank has lost its position in live.data(), and the ranks take different numbers of batches: it "
                "continues as the fastest one, and may leave out samples"
            )
        ahead: Position = max(others, key=lambda position: position.total)
        if Division(*older.division) == Division(*ahead.division) == division:
            return older, ahead.total - older.total
        return ahead._replace(generator=None), 0

    def close(self) -> None:
        """Lets go of the loaders, so that their worker processes end. The positions stay."""
        self._loaders.clear()

    def keep(self, step: int) -> None:
        """Keeps the positions at which this step begins, and those of the step before."""
        if not self._loaders:
            return
        self._known = {begin: positions for begin, positions in self._known.items() if begin == step - 1}
        self._known[step] = [batches.position() for batches in self._loaders]
        if self._area is not None:
            try:
                self._area.write_header(pickle.dumps(self._known))
            except OSError as error:
                log.error("the position in the data is not kept: %s", error)
                self._area = None

    def save(self, step: int) -> Saved | None:
        """The positions of all ranks at this step. All ranks call this together."""
        if self._loaders:
            self.saved = (step, gather(self.packed(step)))
        return self.saved

    def packed(self, step: int) -> list[tuple[Any, ...]]:
        """This rank's positions at the begin of a step."""
        return [tuple(position) for position in self._known.get(step, ())]

    def go_back(self, step: int, packed: list[tuple[Any, ...]]) -> None:
        """Takes over this rank's positions at the begin of a step, as `packed` has returned them."""
        self._known = {step: [Position(*position) for position in packed]}

    def _share_saved(self, source: int) -> None:
        """Gives all ranks the saved positions that one rank has."""
        box = [self.saved if self._rank == source else None]
        dist.broadcast_object_list(box, source, group=host_group())
        self.saved = box[0]

    def _at(self, step: int, number: int) -> Position | None:
        positions = self._known.get(step, [])
        return positions[number] if number < len(positions) else None

    def _read(self) -> dict[int, list[Position]]:
        header = self._area.read_header() if self._area else b""
        return dict(pickle.loads(header)) if header else {}


class KeptWorkers:
    """The persistent workers of this rank's other loaders, at the begin of the latest steps. Arguments as above."""

    def __init__(self, memory: HostMemory | None, before: KeptWorkers | None) -> None:
        watch_loaders()
        self._area = memory.area(f"workers {dist.get_rank()}") if memory else None
        header = self._area.read_header() if self._area and not before else b""
        self._since: dict[int, list[tuple[Any, ...]]] = (
            before._since if before else pickle.loads(header) if header else {}
        )
        """By the step from which on they are so."""

    def at(self, step: int) -> list[tuple[Any, ...]] | None:
        """None if this host does not know them."""
        return self._since.get(max((first for first in self._since if first <= step), default=-1))

    def keep(self, step: int, saved: list[tuple[Any, ...]] | None = None) -> None:
        """Notes that this step begins with the present workers, or with saved ones."""
        if (now := running_workers() if saved is None else saved) != self.at(step):
            before = self.at(step - 1)
            self._since = ({} if before is None else {step - 1: before}) | {step: now}
            with contextlib.suppress(OSError):
                if self._area:
                    self._area.write_header(pickle.dumps(self._since))

    def go_back(self, step: int) -> None:
        """Has the loaders go on with those of a step. All ranks call this together."""
        own = self.at(step)
        if not on_all_ranks(own is not None):
            # Those of another rank at least draw no number when they start.
            told = gather(own if dist.get_rank() in (0, dist.get_world_size() - 1) else None)
            own = next((found for found in (own, *told) if found is not None), None)
        self._since = {} if own is None else {step: own}
        expect_workers(own)


def _counts(position: Position) -> Position:
    """A position without what is true only for its own rank's batches."""
    return position._replace(states={}, digests={}, draws={}, counters=None, passes=None)


def _batch_size(loader: object) -> int | None:
    sizes = (getattr(part, "batch_size", None) for part in (loader, getattr(loader, "batch_sampler", None)))
    return next((size for size in sizes if isinstance(size, int)), None)


def fitted(position: Position, loader: Any, now: Division, call: str = "live.data()") -> Position:
    """The position after as many samples as before, if the ranks divide them in another way now. Says what differs."""
    before = Division(*position.division or now)
    position = position._replace(division=tuple(now))
    if before == now or not position.taken:
        return position
    dataset = getattr(loader, "dataset", None)
    used = position.taken * before.samples
    taken, repeated = divmod(used, now.samples)
    counts = _counts(position)._replace(counters=position.counters)
    if before.in_turns and now.in_turns:
        if used >= len(loader.dataset):
            taken, repeated = len(loader), 0
        result = f"{repeated or 'no'} samples are repeated, and none is left out"
        found = counts._replace(taken=taken)
    else:
        if position.states and (dataset is None or isinstance(dataset, IterableDataset)):
            # To load a stream again may take days, and some can divide their state among other ranks.
            found = counts._replace(states=position.states)
        else:
            found = counts._replace(taken=taken)
        unit = "samples" if _batch_size(loader) else "batches"
        result = f"up to {used} {unit} are repeated, and up to {max(used, found.taken * now.samples)} are left out"
    change = f"the number of ranks has changed from {before.ranks} to {now.ranks}"
    if before.ranks == now.ranks:
        change = "the batch size or the sampler has changed"
    tell_user(f"{change}: in epoch {position.epoch} of {call}, {result}")
    return found
