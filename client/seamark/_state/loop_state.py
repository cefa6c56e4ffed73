"""What the engine needs to know of a training's state."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from seamark._state.schema import PackedState, Shard
from seamark._state.training_state import TrainingState


class LoopState(ABC):
    """The objects of a training, and all else that its loop needs to go on."""

    state: TrainingState
    failures: tuple[Any, ...] = ()
    """As ``Metadata.failures``. The engine keeps it up to date."""
    is_in_last_epoch = False
    """A loop that can't keep its final state sets it, so that its last step gets a snapshot."""

    @abstractmethod
    def packed(self) -> PackedState:
        """The objects. Their tensors are not copied."""

    @abstractmethod
    def for_snapshot(self) -> PackedState:
        """The packed objects, and everything else that a new process of this rank needs to resume."""

    def after_step(self) -> None:  # noqa: B027 - not every state needs it
        """Takes note of what a step has done."""

    def batches_left(self) -> int | None:
        """The batches of the epoch after the present one; None if that is not known."""
        return None


class CommittedState(LoopState):
    """A state that all ranks change in the same moment, and of which they know who has which part.

    Attributes:
        parts: by rank, its part of the model.
        computed_in: the attempt that has computed the last step.
        stops: whether a rank has got SIGTERM, and will end before the code behind the commit.
    """

    parts: list[Shard]
    computed_in: str | None
    stops: bool

    @abstractmethod
    def own_part(self) -> PackedState:
        """The objects as this rank writes them to the disk."""

    @abstractmethod
    def of_all_ranks(self) -> PackedState:
        """What each saved part has beside these. All ranks call this together."""
