"""Where a loop without commits is, in its script and in its data."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from seamark._state import legacy
from seamark._state.loaders.batches import Batches, Epoch
from seamark._state.loaders.positions import Division, fitted
from seamark._state.schema import PackedPosition, PackedState, Position, entries
from seamark._torch.group import own_rank, world_size


class LoopPlace(NamedTuple):
    """Where a training is in its script.

    Attributes:
        outer: the number of the loop among those that are in no other one, from 1.
        epoch: the turn of that loop, if it is one of `Tracked.epochs`.
        inner: the number of the loop in that turn, from 1; 0 outside of one.
        has_ended: whether the innermost loop has made its last step.
    """

    outer: int = 0
    epoch: int = 0
    inner: int = 0
    has_ended: bool = False


@dataclass
class LoopPosition:
    """The loop keeps it up to date.

    Attributes:
        loaders: those of ``Tracked.data``.
        epoch: the loader whose batches are the steps, if there is one.
        epoch_begin: as ``Metadata.begin_of_the_epoch``.
    """

    place: LoopPlace = field(default_factory=LoopPlace)
    loaders: list[Batches[Any]] = field(default_factory=list)
    epoch: Epoch[Any] | None = None
    epoch_begin: dict[str, Any] | None = None

    def present_epoch(self) -> Epoch[Any] | None:
        """For ``TrackedState.epoch``."""
        return self.epoch

    def packed(self) -> PackedState:
        """Returns the loop and data positions as entries of a packed state."""
        return self.packed_epoch() | entries(
            place=tuple(self.place),
            own_positions=[packed_position(batches) for batches in self.loaders],
            begin_of_the_epoch=self.epoch_begin,
        )

    def packed_epoch(self) -> PackedState:
        """The only one of them that a framework needs, which counts its epochs itself."""
        return entries(position_in_the_epoch=packed_position(self.epoch) if self.epoch else None)


def packed_position(batches: Batches[Any]) -> PackedPosition:
    """The position of a loader, as it is saved."""
    division = tuple(Division.of(batches.loader, world_size()))
    return tuple(batches.position()._replace(rank=own_rank(), division=division))


def unpacked_position(packed: PackedPosition, loader: object, *, repeats: int, call: str) -> Position:
    """A saved position for the present ranks. So many of its last batches are not used yet."""
    position, now = legacy.with_draws(Position(*packed)), Division.of(loader, world_size())
    if Division(*position.division or now) == now:
        return position
    used = position._replace(taken=position.taken - repeats, is_last_unused=False, digests={})
    return fitted(used, loader, now, call)
