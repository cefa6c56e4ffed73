"""Components for ``Wrapper(abort=...)``, which is called after a failure, when the process groups are freed."""

from __future__ import annotations

import sys
from typing import Any

from seamark._torch.aborts import IterationAborted as IterationAborted
from seamark.inprocess.base import Component
from seamark.inprocess.state import State


class Abort(Component):
    """The base class of components that are called after a failure, on a thread of their own."""


class AbortTorchDistributed(Abort):
    """Does nothing, because the process groups are always freed first, whether this is in ``abort=`` or not.

    It exists so that the ``Compose(AbortTorchDistributed(), ...)`` of a script for NVRx works.
    """

    def __call__(self, state: State) -> State:
        return state


class AbortTransformerEngine(Abort):
    """Frees what Transformer Engine keeps of the old process groups: its user buffers, and the group of its FP8 state.

    It does nothing if the script has not imported Transformer Engine.
    """

    def __call__(self, state: State) -> State:
        engine = "transformer_engine.pytorch"
        base: Any = sys.modules.get(f"{engine}.module.base")
        if base is not None:
            base.destroy_ub()
        # Recent versions of Transformer Engine have the FP8 state in the second module.
        for name in ("fp8", "quantization"):
            manager: Any = getattr(sys.modules.get(f"{engine}.{name}"), "FP8GlobalStateManager", None)
            if manager is not None:
                manager.reset()
        return state
