"""Counts batches and forward passes, which show that a rank works although it completes no step.

This module does not import torch.
"""

from __future__ import annotations

import sys
import threading
from typing import Any

from seamark._torch.compilers import has_compiled

LOADER_CALLS = [0]
"""How often the iterators of DataLoaders were advanced. The hooks in ``data_loader.py`` count this."""


def batches_taken() -> int:
    """Returns a number that grows whenever the script takes a batch from a DataLoader."""
    return LOADER_CALLS[0]


class ForwardProbe:
    """Finds out whether the main thread still runs forward passes, with a global hook that is used only in a stall.

    Attributes:
        passes: grows with each forward pass of a module while the probe is armed.
    """

    def __init__(self) -> None:
        self.passes = 0
        self._hook: Any = None

    def arm(self) -> None:
        """Installs the hook, unless the script uses ``torch.compile``, which would compile its model again."""
        modules = sys.modules.get("torch.nn.modules.module")
        if self._hook is None and modules is not None and not has_compiled():
            self._hook = modules.register_module_forward_pre_hook(self._count)

    def disarm(self) -> None:
        """Removes the hook, if it is installed."""
        hook, self._hook = self._hook, None
        if hook is not None:
            hook.remove()

    def _count(self, module: object, arguments: object) -> None:
        if not sys.modules["torch"].compiler.is_compiling() and threading.current_thread() is threading.main_thread():
            self.passes += 1
