"""A state that was found in memory or on the disk, until the script comes to the loop that it belongs to."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from types import FrameType
from typing import Any, NamedTuple

from seamark._checks.loop_source import ForStatement
from seamark._checks.reachable import variables_of
from seamark._checks.untracked import name_what_begins_anew
from seamark._engine.trainings import OpenTraining
from seamark._state.loaders.batches import Batch, Batches, Epoch, Position
from seamark._state.loaders.positions import Division, fitted
from seamark._state.random_numbers import put_back_random_numbers
from seamark._state.schema import metadata
from seamark._state.settings import name_continuation
from seamark._state.tracked_state import TrackedState
from seamark._storage.memory.index import Found
from seamark._torch.group import on_all_ranks, own_rank, world_size
from seamark._worker.notices import tell_user

log = logging.getLogger("seamark.track")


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


class LoopSite(NamedTuple):
    """The script's ``for`` statement, and the variables that it sees."""

    where: tuple[str, int]
    variables: dict[str, Any]

    @classmethod
    def of(cls, frame: FrameType) -> LoopSite:
        return cls((frame.f_code.co_filename, frame.f_lineno), variables_of(frame))


class PendingState:
    """All ranks make it, and call its methods, together.

    Attributes:
        place: where the state was saved. One of ``call.live`` is taken for one of the first loop.

    Raises:
        RestartAbort: the state does not fit the objects.
    """

    def __init__(self, found: Found, objects: TrackedState, training: OpenTraining) -> None:
        self._step, self._state, source = found
        self._objects = objects
        self._where = training.directory if source == "disk" else "the memory of the hosts"
        objects.check_fit(self._state, self._where)
        self.place = LoopPlace(*metadata(self._state).get("place", (1,)))
        if own_rank() == 0 and source == "disk" and training.first_step is None:
            name_continuation(
                self._step, self._where, objects.state.settings.first, metadata(self._state).get("first_settings", {})
            )
        elif own_rank() == 0:
            log.warning("step %d: continued from %s", self._step, self._where)

    def pass_loop(self) -> None:
        """A loop makes no step, because it was over when the state was saved. The code after it gets the weights."""
        self._objects.preview(self._state)
        if own_rank() == 0:
            tell_user(
                "the training goes on in a later loop. The earlier ones make no step, and the code after them runs "
                "again with the later weights. For epochs, write: for epoch in state.epochs(N)"
            )

    def enter_epoch(self, source: LoopSite) -> dict[str, Any] | None:
        """Prepares the code at the begin of the interrupted epoch. Returns what `EpochBegin` has saved."""
        self._name_losses(source, has_counted=self.place.epoch > 0)
        self._objects.preview(self._state)
        return metadata(self._state).get("begin_of_the_epoch")

    def go_to_batch(self, epoch: Epoch[Batch]) -> list[Batch]:
        """Brings a loader to its position. Returns the batch of the interrupted step, if it has to come again."""
        position = self.position_in(epoch.loader)
        return epoch.go_before_last(position, on_all_ranks) if position else []

    def position_in(self, loader: object) -> Position | None:
        """That in the interrupted epoch, for the present ranks."""
        packed = metadata(self._state).get("position_in_the_epoch")
        return _position(packed, loader, repeats=1) if packed else None

    def load(self, loaders: Sequence[Batches[Any]], epoch: Epoch[Any] | None, source: LoopSite | None) -> None:
        """Gives the objects, the loaders of ``state.data`` and the generators their states."""
        # call.live() saves the positions of all ranks.
        _, by_rank = metadata(self._state).get("positions") or (0, [[]])
        saved: list[tuple[Any, ...]] = metadata(self._state).get("own_positions") or by_rank[own_rank() % len(by_rank)]
        if len(saved) < len(loaders):
            tell_user(f"the state of step {self._step} has no position in a loader of state.data(): it starts again")
        for batches, position in zip(loaders, saved, strict=False):
            batches.go_to(_position(position, batches.loader, repeats=0), on_all_ranks)
        self._objects.load(self._state, self._where)
        _, ranks, generators = metadata(self._state).get("generators", (0, world_size(), None))
        # A further rank keeps those that the script has seeded, or it would draw the same numbers as another.
        if generators and own_rank() < ranks:
            put_back_random_numbers(generators)
        if ranks != world_size() and own_rank() == 0:
            tell_user(
                f"the state of {ranks} ranks is divided among {world_size()} now, so from step {self._step} on the "
                "result differs from that of an undisturbed run"
            )
        if source:
            self._name_losses(source, has_counted=epoch is None or epoch.taken > 1)

    def _name_losses(self, source: LoopSite, *, has_counted: bool) -> None:
        if own_rank() != 0:
            return
        loop, cure = (
            ForStatement(*source.where),
            "keep them in a dict that track() gets; take batches from state.data()",
        )
        name_what_begins_anew(loop, source.variables, self._objects.state, cure)
        if has_counted and loop.counts_by_enumerate:
            tell_user(
                "the training goes on, but enumerate() counts from 0 again. If the result depends on that number, use "
                "state.batch_index or state.step"
            )


def packed_position(batches: Batches[Any]) -> tuple[Any, ...]:
    """The position of a loader, as it is saved."""
    division = tuple(Division.of(batches.loader, world_size()))
    return tuple(batches.position()._replace(rank=own_rank(), division=division))


def _position(packed: tuple[Any, ...], loader: object, *, repeats: int) -> Position:
    """A saved position for the present ranks. So many of its last batches are not used yet."""
    position, now = Position(*packed), Division.of(loader, world_size())
    if Division(*position.division or now) == now:
        return position
    used = position._replace(taken=position.taken - repeats, before_last=None, digests={})
    return fitted(used, loader, now, "state.epoch()" if repeats else "state.data()")
