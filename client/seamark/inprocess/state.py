"""A rank's place in the job, as the wrapped function and the wrapper's components see it."""

from __future__ import annotations

import enum
import os
from collections.abc import Mapping
from dataclasses import dataclass

EXPORTED = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
NODE_KEY = "node"
"""The key with a member's host name, for jobs in which each rank has its own agent, and so its own node."""


class Mode(enum.Enum):
    """What a rank does in an iteration."""

    INITIALIZED = enum.auto()
    """The rank has not joined an iteration yet."""
    ACTIVE = enum.auto()
    INACTIVE = enum.auto()
    """A warm spare: it waits and takes part after the next loss."""
    TERMINATED = enum.auto()
    """The rank assignment has dropped this rank from the job."""


@dataclass(frozen=True, slots=True)
class State:
    """The rank, world size and role of a process in one iteration of `seamark.Wrapper`.

    Attributes:
        rank: the process's index among all members of the quorum, spares included.
        world_size: the number of members of the quorum.
        active_rank: the process's index among the ranks that take part (RANK); None for a spare.
        active_world_size: how many ranks take part (WORLD_SIZE).
        local_rank: the process's index on its node. It never changes, so a bound device stays the same.
        local_world_size: how many ranks take part on its node.
        initial_rank: the rank with which the process was started.
        initial_world_size: the world size with which the job was started.
        iteration: rises with every restart; a job never uses a number twice.
        restarts: the job's restarts so far, of any kind; equal on every rank.
        mode: whether the rank takes part.
        fn_exception: what the function raised on this rank in the last iteration, without its traceback; None if it did
            not raise.
    """

    iteration: int
    restarts: int
    rank: int
    world_size: int
    active_rank: int | None
    active_world_size: int
    local_rank: int
    local_world_size: int
    initial_rank: int
    initial_world_size: int
    mode: Mode = Mode.ACTIVE
    fn_exception: Exception | None = None

    @classmethod
    def from_env(cls, environ: Mapping[str, str] = os.environ) -> State:
        """The state of a process that has not joined a quorum yet.

        Args:
            environ: has RANK, WORLD_SIZE, and optionally LOCAL_RANK and LOCAL_WORLD_SIZE, as torchrun sets them.

        Raises:
            KeyError: RANK or WORLD_SIZE is missing.
            ValueError: one of them is not a number.
        """
        rank, world_size = int(environ["RANK"]), int(environ["WORLD_SIZE"])
        return cls(
            iteration=-1,
            restarts=0,
            rank=rank,
            world_size=world_size,
            active_rank=None,
            active_world_size=0,
            local_rank=int(environ.get("LOCAL_RANK", "0")),
            local_world_size=int(environ.get("LOCAL_WORLD_SIZE", "1")),
            initial_rank=rank,
            initial_world_size=world_size,
            mode=Mode.INITIALIZED,
        )


FrozenState = State
"""NVRx's name for a read-only state. Here every ``State`` is read-only."""


def export(state: State) -> None:
    """Set RANK, WORLD_SIZE and so on for a rank that takes part."""
    numbers = (state.active_rank, state.active_world_size, state.local_rank, state.local_world_size)
    os.environ.update(zip(EXPORTED, map(str, numbers), strict=True))
