"""Components for ``Wrapper(health_check=...)``, which checks whether this rank can continue.

It is called after a failure, before the rank joins again. If it raises, the rank leaves the job.
"""

from __future__ import annotations

from datetime import timedelta

from seamark._base.exceptions import HealthCheckError
from seamark._worker.hangs.timeouts import call_within, seconds
from seamark.inprocess.base import Component
from seamark.inprocess.state import State


class HealthCheck(Component):
    """The base class of components that raise an exception if this rank is unhealthy."""


class FaultCounterExceeded(HealthCheckError):
    """Raised when the wrapped function has failed on this rank more than ``max_rank_faults`` times."""


class CudaHealthCheck(HealthCheck):
    """Checks that the current CUDA device responds; does nothing if CUDA is not in use (as in NVRx).

    Args:
        timeout: how long to wait for the device to synchronize, in seconds or as a ``timedelta``.

    Raises:
        ValueError: the timeout is not above 0.
    """

    def __init__(self, timeout: float | timedelta = 30.0) -> None:
        self._timeout = seconds(timeout)

    def __call__(self, state: State) -> State:
        """Check the device, and return the state.

        Raises:
            TimeoutError: the device does not answer.
        """
        import torch

        # Without CUDA in use, a check would create a context, and fail on a host without a GPU.
        if torch.cuda.is_available() and torch.cuda.is_initialized():
            device = torch.cuda.current_device()
            call_within(self._timeout, f"synchronising CUDA device {device}", lambda: torch.cuda.synchronize(device))
        return state


class FaultCounter(HealthCheck):
    """Makes a rank leave the job if its function has raised too often (as in NVRx).

    Args:
        max_rank_faults: how many exceptions of the function are allowed on this rank; None for any number.

    Raises:
        ValueError: ``max_rank_faults`` is less than 0.
    """

    def __init__(self, max_rank_faults: int | None = None) -> None:
        if max_rank_faults is not None and max_rank_faults < 0:
            raise ValueError(f"max_rank_faults must be at least 0, not {max_rank_faults}")
        self._limit = max_rank_faults
        self._faults = 0

    def __call__(self, state: State) -> State:
        """Count the fault, and return the state.

        Raises:
            FaultCounterExceeded: this rank has had more than ``max_rank_faults`` faults.
        """
        self._faults += state.fn_exception is not None
        if self._limit is not None and self._faults > self._limit:
            raise FaultCounterExceeded(f"rank {state.rank} raised {self._faults} times, max_rank_faults={self._limit}")
        return state
