"""Clears what training frameworks remember of an old process group, and names their calls that create one too early."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

_ACCELERATE = "accelerate.state"
_SINGLETONS = ("AcceleratorState", "GradientState", "PartialState")
"""Each keeps the device, rank and gradient accumulation of the first ``Accelerator`` until the process ends."""

Settings = dict[str, dict[str, Any]]
"""The attributes of each of these classes, by its name."""


def forget_process_group() -> None:
    """Clear what Accelerate remembers of the process group, because the next iteration creates a new one."""
    set_accelerate_settings({})


def accelerate_settings() -> Settings:
    """A copy of what Accelerate remembers; empty if it is not loaded."""
    return {name: dict(shared) for name, shared in _shared_states()}


def set_accelerate_settings(settings: Settings) -> None:
    """Replace what Accelerate remembers."""
    for name, shared in _shared_states():
        shared.clear()
        shared.update(settings.get(name, {}))


def _shared_states() -> Iterator[tuple[str, dict[str, Any]]]:
    module = sys.modules.get(_ACCELERATE)
    for name in _SINGLETONS:
        shared = getattr(getattr(module, name, None), "_shared_state", None)
        if isinstance(shared, dict):
            yield name, shared


def who_made_a_group() -> str:
    """A hint about framework calls that create a process group; empty if no such framework is loaded."""
    if _ACCELERATE not in sys.modules:
        return ""
    return " (Accelerator() and PartialState() of Accelerate make one, and so does TrainingArguments() of transformers)"
