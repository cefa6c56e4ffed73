"""The engine's interface to the state of a run."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from seamark._state.schema import PackedState, Shard
from seamark._state.training_state import TrainingState


class LoopState(ABC):
    """The objects of a run, and everything else that its loop needs to resume."""

    state: TrainingState
    failures: tuple[Any, ...] = ()
    """The current value of ``Metadata.failures``, updated by the engine."""
    concession: tuple[Any, ...] = ()
    """The current value of ``Metadata.concession``, updated by the engine."""
    pacing: tuple[float, ...] = (0.0, 0.0)
    """The current value of ``Metadata.pacing``, updated by the engine."""
    is_in_last_epoch = False
    """Set by a loop that can't save its final state, so that its last step gets a snapshot."""

    @abstractmethod
    def packed(self) -> PackedState:
        """Returns the run's objects as a packed state, without copying their tensors."""

    @abstractmethod
    def for_snapshot(self) -> PackedState:
        """The packed objects, and everything else that a new process of this rank needs to resume."""

    def after_step(self, updates_before: int) -> None:  # noqa: B027 - not every state needs it
        """Updates the state's bookkeeping after a step, at whose start ``UPDATES.count`` was ``updates_before``."""

    def batches_left(self) -> int | None:
        """Returns the number of batches left in the epoch after the current batch, or None if unknown."""
        return None


class CommittedState(LoopState):
    """A state that all ranks update atomically, and whose assignment of shards to ranks is known.

    Attributes:
        parts: the model shard of each rank.
        computed_in: the attempt that has computed the last step.
        stops: whether a rank received SIGTERM and will exit before the code that follows the commit.
    """

    parts: list[Shard]
    computed_in: str | None
    stops: bool

    @abstractmethod
    def own_part(self) -> PackedState:
        """Returns the packed objects that this rank writes to a checkpoint."""

    @abstractmethod
    def of_all_ranks(self) -> PackedState:
        """Gathers the entries that every checkpoint shard stores in addition to `own_part`.

        Must be called on all ranks.
        """
