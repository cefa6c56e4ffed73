"""The process groups across replica groups, by torchft's names."""

from __future__ import annotations

from datetime import timedelta

from seamark._replicas import options
from seamark._replicas.process_group import ReconfigurableGroup

MINUTE = timedelta(seconds=60)


class ProcessGroupGloo(ReconfigurableGroup):
    """A reconfigurable Gloo process group for CPU tensors. ``timeout`` applies to its collectives."""

    def __init__(self, timeout: float | timedelta = MINUTE) -> None:
        super().__init__("gloo", options.seconds("timeout", timeout))


class ProcessGroupNCCL(ReconfigurableGroup):
    """A reconfigurable NCCL process group for GPU tensors. ``timeout`` applies to its collectives."""

    def __init__(self, timeout: float | timedelta = MINUTE) -> None:
        super().__init__("nccl", options.seconds("timeout", timeout))


class ProcessGroupBabyGloo(ProcessGroupGloo):
    """Equivalent to ``ProcessGroupGloo``. Seamark can abort Gloo collectives, so they need no subprocess."""


class ProcessGroupBabyNCCL(ProcessGroupNCCL):
    """Equivalent to ``ProcessGroupNCCL``. Seamark can abort NCCL collectives, so they need no subprocess."""


class ProcessGroupXCCL(ReconfigurableGroup):
    """A placeholder for the unsupported Intel GPU backend, so that multi-device scripts can still import it.

    Raises:
        NotImplementedError: always.
    """

    def __init__(self, timeout: float | timedelta = MINUTE) -> None:
        raise NotImplementedError(
            f"{type(self).__name__}: Seamark's replica groups can't use XCCL. Use ProcessGroupGloo with tensors on the "
            "CPU, or ProcessGroupNCCL"
        )


class ProcessGroupBabyXCCL(ProcessGroupXCCL):
    """An importable placeholder that raises NotImplementedError when constructed, like ``ProcessGroupXCCL``."""
