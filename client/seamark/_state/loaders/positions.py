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

from seamark._state.known_losses import note_lost
from seamark._state.loaders.batches import Batches
from seamark._state.loaders.process_loaders import expect_workers, running_workers, watch_loaders
from seamark._state.loaders.resizing import RESIZING
from seamark._state.loaders.samples import BatchForm, batch_size_of, is_dealt_by_accelerate, resized
from seamark._state.loaders.stored_positions import ByStep, StoredPositions
from seamark._state.random_numbers import mixed_seed
from seamark._state.schema import Position
from seamark._torch.group import gather, of_rank, on_all_ranks
from seamark._worker.connection.notices import tell_detail, tell_user
from seamark._worker.host.host_memory import HostMemory

log = logging.getLogger("seamark.live")


Saved = tuple[int, list[list[tuple[Any, ...]]]]
"""A step, and each rank's loader positions at its start.

The tuples are plain because checkpoints hold no named tuples.
"""


class Division(NamedTuple):
    """How a loader's samples are sharded across ranks.

    Attributes:
        ranks: the number of ranks.
        samples: the global batch size; ``ranks`` if the loader has no ``batch_size``.
        in_turns: whether the ranks take samples round-robin from one order that is independent of the world size.
    """

    ranks: int
    samples: int
    in_turns: bool

    @classmethod
    def of(cls, loader: object, ranks: int) -> Division:
        """Returns how the samples of ``loader`` are sharded in a job with ``ranks`` ranks."""
        batches = getattr(loader, "batch_sampler", None)
        sampler = getattr(batches, "sampler", None)
        size = batch_size_of(loader)
        # A subclass may have any order.
        if size and type(sampler).__name__ in ("DistributedSampler", "StatefulDistributedSampler"):
            return cls(ranks, size * sampler.num_replicas, in_turns=True)  # type: ignore[union-attr]
        return cls(ranks, (size or 1) * ranks, in_turns=False)

    def estimated_for(self, ranks: int) -> Division:
        """Returns the likely sharding of the same loader in a job with ``ranks`` ranks."""
        if ranks == self.ranks:
            return self
        return Division(ranks, self.samples * ranks // self.ranks, in_turns=False)


class Positions:
    """This rank's position in each of its loaders, at the start of the latest steps.

    Args:
        memory: the run's area in host memory; None if there is none.
        before: the positions that this process had before the fault, if it survived.
    """

    def __init__(self, memory: HostMemory | None, before: Positions | None) -> None:
        self._rank = dist.get_rank()
        self._stored = StoredPositions(memory, self._rank) if memory else None
        self._loaders: list[Batches[Any]] = []
        self._known: ByStep = {}
        if before:
            self._known = before._known
        elif self._stored:
            self._known = self._stored.read()
        self.saved: Saved | None = before.saved if before else None
        """The positions of all ranks at the last saved state."""

    def open[Batch](self, loader: Iterable[Batch], step: int, seed: int | None) -> Batches[Batch]:
        """Returns an iterator over ``loader``, positioned at the start of ``step``. Must be called on all ranks."""
        number = len(self._loaders)
        if number and seed is not None:
            # Otherwise two loaders of equal length would shuffle alike.
            seed = mixed_seed(seed, number, -1)
        division = Division.of(loader, dist.get_world_size())
        position, behind = self._find(step, number, division)
        position = fitted(position, loader, division)._replace(rank=self._rank)
        batches = Batches(loader, position, seed, self._rank, on_all_ranks)
        if batches.lost:
            # No resume is checked or repeated under call.live().
            tell_user(f"the restart has lost {batches.lost}, so its batches differ from those of an undisturbed run")
        batches.skip(behind)
        # The state may be saved before the next commit.
        self._known.setdefault(step, [])[number : number + 1] = [batches.position()]
        self._loaders.append(batches)
        return batches

    def _find(self, step: int, number: int, division: Division) -> tuple[Position, int]:
        """Returns this rank's last known position in a loader, and the number of batches consumed since.

        Must be called on all ranks.
        """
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
        last_saved = saved[self._rank % len(saved)] if saved else Position(division=tuple(division))
        if last_saved.division is None:
            last_saved = last_saved._replace(division=tuple(division.estimated_for(len(saved))))
        others = [position for position in told if position]
        if not others:
            if step and not saved:
                tell_user(
                    f"the state of step {step} has no position in a loader of live.data(): that loader starts from "
                    "the beginning"
                )
            return last_saved, 0
        if any(len({position.total for position in some}) > 1 for some in (others, saved)):
            tell_user(
                "a rank has lost its position in live.data(), and the ranks take different numbers of batches: it "
                "continues at the position of the rank that is furthest ahead, and may leave out samples"
            )
        ahead: Position = max(others, key=lambda position: position.total)
        if last_saved.division == ahead.division == division:
            return last_saved, ahead.total - last_saved.total
        return ahead._replace(generator=None), 0

    def close(self) -> None:
        """Releases the loaders so that their worker processes exit. The positions are kept."""
        self._loaders.clear()

    def keep(self, step: int) -> None:
        """Records the loader positions at the start of ``step``, and retains the previous step's positions."""
        if not self._loaders:
            return
        self._known = {begin: positions for begin, positions in self._known.items() if begin == step - 1}
        self._known[step] = [batches.position() for batches in self._loaders]
        if self._stored is not None:
            try:
                self._stored.write(self._known)
            except OSError as error:
                log.error("the position in the data is not kept: %s", error)
                self._stored = None

    def save(self, step: int) -> Saved | None:
        """The positions of all ranks at this step. All ranks call this together."""
        if self._loaders:
            self.saved = (step, gather(self.packed(step)))
        return self.saved

    def packed(self, step: int) -> list[tuple[Any, ...]]:
        """Returns this rank's loader positions at the start of ``step`` as plain tuples."""
        return [tuple(position) for position in self._known.get(step, ())]

    def go_back(self, step: int, packed: list[tuple[Any, ...]]) -> None:
        """Loads this rank's positions at the start of ``step`` from the result of `packed`."""
        self._known = {step: [Position(*position) for position in packed]}

    def _share_saved(self, source: int) -> None:
        """Broadcasts the checkpointed positions from rank ``source``."""
        self.saved = of_rank(source, self.saved)

    def _at(self, step: int, number: int) -> Position | None:
        positions = self._known.get(step, [])
        return positions[number] if number < len(positions) else None


class KeptWorkers:
    """The state of this rank's persistent DataLoader workers at the start of the latest steps.

    Covers the loaders outside of ``live.data()``. Takes the same kind of arguments as `Positions`.
    """

    def __init__(self, memory: HostMemory | None, before: KeptWorkers | None) -> None:
        watch_loaders()
        self._area = memory.area(f"workers {dist.get_rank()}") if memory else None
        header = self._area.read_header() if self._area and not before else b""
        self._since: dict[int, list[tuple[Any, ...]]] = (
            before._since if before else pickle.loads(header) if header else {}
        )
        """Worker states, keyed by the first step to which they apply."""

    def at(self, step: int) -> list[tuple[Any, ...]] | None:
        """Returns the worker states at the start of ``step``, or None if this host has no record."""
        return self._since.get(max((first for first in self._since if first <= step), default=-1))

    def keep(self, step: int, saved: list[tuple[Any, ...]] | None = None) -> None:
        """Records the worker states for the start of ``step``: ``saved`` if given, otherwise the current states."""
        if (now := running_workers() if saved is None else saved) != self.at(step):
            before = self.at(step - 1)
            self._since = ({} if before is None else {step - 1: before}) | {step: now}
            with contextlib.suppress(OSError):
                if self._area:
                    self._area.write_header(pickle.dumps(self._since))

    def go_back(self, step: int) -> None:
        """Makes the loaders resume with the worker states recorded for ``step``. Must be called on all ranks."""
        own = self.at(step)
        if not on_all_ranks(own is not None):
            # Those of another rank at least draw no number when they start.
            told = gather(own if dist.get_rank() in (0, dist.get_world_size() - 1) else None)
            own = next((found for found in (own, *told) if found is not None), None)
        self._since = {} if own is None else {step: own}
        expect_workers(own)


def _counts(position: Position) -> Position:
    """Returns ``position`` without the fields that are specific to its rank's batches."""
    return position._replace(states={}, digests={}, draws={}, counters=None, passes=None)


def _for_batch_size(position: Position, loader: Any, before: Division, now: Division, call: str) -> Position | None:
    """Converts a position if only the batch size has changed, and the loader can start its epoch again."""
    present = BatchForm.of(loader, now.ranks)
    is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
    if (before.ranks, before.in_turns) != (now.ranks, now.in_turns) or not present.size:
        return None
    if is_stream and position.states:
        return None
    count, passes = position.passes or (0, {})
    saved = BatchForm.saved_in(passes.get(count - 1))
    if passes and not saved and before.samples == before.ranks:
        # Without its batching, the saved loader may have had a batch size that was not seen. The digests will tell.
        return position
    former = (saved or present)._replace(size=before.samples * present.size // now.samples)
    if not former.is_resized_to(present):
        return None
    with contextlib.suppress(TypeError):  # a sampler need not have a length
        present = present._replace(length=0 if is_stream else len(loader))
    found = resized(position, former, present, call)
    RESIZING.note(found)
    return found.position


def fitted(position: Position, loader: Any, now: Division, call: str = "live.data()") -> Position:
    """Adapts a position to a changed data sharding, keeping the number of consumed samples where possible.

    Warns about repeated or skipped samples. A last batch that ``is_last_unused`` does not count as consumed.
    """
    before = Division(*position.division or now)
    position = position._replace(division=tuple(now))
    if before == now or not position.taken:
        return position
    if converted := _for_batch_size(position, loader, before, now, call):
        return converted
    position = position._replace(taken=position.taken - position.is_last_unused, is_last_unused=False, digests={})
    if not position.taken:
        return position
    dataset = getattr(loader, "dataset", None)
    used = position.taken * before.samples
    taken, repeated = divmod(used, now.samples)
    counts = _counts(position)._replace(counters=position.counters)
    in_turns = (before.in_turns and now.in_turns) or is_dealt_by_accelerate(loader)
    if in_turns:
        if used >= len(loader.dataset):
            taken, repeated = len(loader), 0
        result = f"{repeated} samples are repeated, and none is left out"
        found = counts._replace(taken=taken)
    else:
        if position.states and (dataset is None or isinstance(dataset, IterableDataset)):
            # To load a stream again may take days, and some can divide their state among other ranks.
            found = counts._replace(states=position.states)
        else:
            found = counts._replace(taken=taken)
        unit = "samples" if batch_size_of(loader) else "batches"
        result = f"up to {used} {unit} are repeated, and up to {max(used, found.taken * now.samples)} are left out"
    change = f"the number of ranks has changed from {before.ranks} to {now.ranks}"
    if before.ranks == now.ranks:
        change = "the batch size or the sampler has changed"
    # A custom loop does not know which epoch it is.
    epoch = "the interrupted pass" if call.startswith("the loop") else f"epoch {position.epoch}"
    if repeated or not in_turns:
        note_lost(f"the exact position in {epoch} of {call}")
        tell_user(f"{change}: in {epoch} of {call}, {result}")
    else:
        tell_detail(f"{change}: {epoch} of {call} continues with its next sample")
    return found
