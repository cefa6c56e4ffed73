"""Components for ``Wrapper(initialize=...)``, which is called before each iteration.

An exception counts as a failure of the function; ``RestartAbort`` ends the job.
"""

from __future__ import annotations

from dataclasses import dataclass

from seamark._base.exceptions import RestartAbort
from seamark.inprocess.base import Component
from seamark.inprocess.compose import parts_of
from seamark.inprocess.state import State


class Initialize(Component):
    """The base class of components that are called before each iteration."""


@dataclass(frozen=True)
class RetryController(Initialize):
    """Aborts the job after too many restarts or when too few ranks remain (as in NVRx).

    All ranks see the same counts, so all end in the same iteration, with exit code 130.

    Args:
        max_iterations: how often the job may call the function, with all kinds of restarts; None for any number.
        min_world_size: the smallest number of ranks.
        min_active_world_size: the smallest number of ranks that take part.

    Raises:
        ValueError: a limit is less than 1.
    """

    max_iterations: int | None = None
    min_world_size: int = 1
    min_active_world_size: int = 1

    def __post_init__(self) -> None:
        for name in ("max_iterations", "min_world_size", "min_active_world_size"):
            limit = getattr(self, name)
            if limit is not None and limit < 1:
                raise ValueError(f"RetryController: {name} must be at least 1, not {limit}")

    def __call__(self, state: State) -> State:
        """Check the limits, and return the state.

        Raises:
            RestartAbort: a limit is reached.
        """
        if self.max_iterations is not None and state.restarts >= self.max_iterations:
            raise RestartAbort(f"the function was entered {state.restarts} times, max_iterations={self.max_iterations}")
        if state.world_size < self.min_world_size:
            raise RestartAbort(f"{state.world_size} ranks are left, min_world_size={self.min_world_size}")
        if state.active_world_size < self.min_active_world_size:
            raise RestartAbort(
                f"{state.active_world_size} ranks would take part, min_active_world_size={self.min_active_world_size}"
            )
        return state


def limits_itself(initialize: object) -> bool:
    """Whether the component, or one of a Compose, limits how often the function is called."""
    return any(isinstance(part, RetryController) and part.max_iterations is not None for part in parts_of(initialize))


def check_minimum(initialize: object, min_world_size: int) -> None:
    """Raises ValueError if a RetryController would abort the job at a world size that the launcher allows.

    Below ``min_world_size`` ranks the job waits: MIN of ``--nnodes MIN:MAX`` times ``--nproc-per-node``.
    """
    for part in parts_of(initialize):
        if isinstance(part, RetryController) and part.min_world_size > min_world_size:
            raise ValueError(
                f"RetryController(min_world_size={part.min_world_size}) would end the job at a world size that "
                f"--nnodes allows, with MIN x --nproc-per-node = {min_world_size} ranks: make the two equal"
            )
