"""The position of a loop without ``live.commit()``, in the script and in the data."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from seamark._state.loaders.batches import Batches, Epoch
from seamark._state.loaders.positions import Division, fitted
from seamark._state.schema import PackedPosition, PackedState, Position, entries
from seamark._torch.group import own_rank, world_size


class LoopPlace(NamedTuple):
    """Identifies the loop of the script that a run is in.

    Attributes:
        outer: the number of the top-level loop, from 1.
        epoch: the iteration of that loop, if it iterates over `Tracked.epochs`.
        inner: the number of the nested loop in that iteration, from 1; 0 outside of a nested loop.
        has_ended: whether the innermost loop has made its last step.
    """

    outer: int = 0
    epoch: int = 0
    inner: int = 0
    has_ended: bool = False


@dataclass
class LoopPosition:
    """A training loop's current position in the script and the data. The loop updates it.

    Attributes:
        loaders: the iterators returned by ``Tracked.data``.
        epoch: the loader whose batches are the steps, if there is one.
        epoch_begin: as ``Metadata.begin_of_the_epoch``.
    """

    place: LoopPlace = field(default_factory=LoopPlace)
    loaders: list[Batches[Any]] = field(default_factory=list)
    epoch: Epoch[Any] | None = None
    epoch_begin: dict[str, Any] | None = None

    def present_epoch(self) -> Epoch[Any] | None:
        """Returns the current epoch's iterator, if any. Used as ``TrackedState.epoch``."""
        return self.epoch

    def takers(self) -> list[tuple[object, Any]]:
        """Returns the iterators of ``state.data()`` with their loaders. Used as ``Census.loops``."""
        return [(batches, batches.loader) for batches in self.loaders]

    def packed(self) -> PackedState:
        """Returns the loop and data positions as entries of a packed state."""
        return self.packed_epoch() | entries(
            place=tuple(self.place),
            own_positions=[packed_position(batches) for batches in self.loaders],
            begin_of_the_epoch=self.epoch_begin,
        )

    def packed_epoch(self) -> PackedState:
        """Packs only the position within the epoch, which suffices for a framework that counts epochs itself."""
        return entries(position_in_the_epoch=packed_position(self.epoch) if self.epoch else None)


def packed_position(batches: Batches[Any]) -> PackedPosition:
    """The position of a loader, as it is saved."""
    division = tuple(Division.of(batches.loader, world_size()))
    return tuple(batches.position()._replace(rank=own_rank(), division=division))


def unpacked_position(packed: PackedPosition, loader: object, *, repeats: int, call: str) -> Position:
    """Unpacks a saved position for the current ranks. ``repeats`` is the number of fetched but unused batches."""
    position = Position(*packed)
    now = Division.of(loader, world_size())
    if Division(*position.division or now) == now:
        return position
    return fitted(position._replace(is_last_unused=bool(repeats)), loader, now, call)
