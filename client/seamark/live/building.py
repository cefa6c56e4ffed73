"""Builds the objects of a training for a rank that then loads their state.

Drawing random weights that are replaced at once can take longer than all the rest of a restart. So they are left out,
and the memory of these tensors is not written. Everything that is computed from them has wrong values, too. If such
values are anywhere but in the state that is loaded, the objects are built again, with all weights.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from seamark._state.training_state import TrainingState
from seamark._torch.missing_values import MissingValues, ReadsOfMemory, ValueNeeded

log = logging.getLogger("seamark.live")


def build_to_load(build: Callable[[], Mapping[str, Any]]) -> TrainingState:
    """The state that ``build`` returns. Its values are arbitrary until they are loaded."""
    missing = MissingValues()
    try:
        with missing, ReadsOfMemory(missing):
            objects = build()
        state = TrainingState(objects)
        if missing.are_only_in(state.tensors()):
            return state
        why = "it keeps random values outside of the objects that it returns"
    except (ValueNeeded, Exception) as error:
        # If the error is the function's own, the second call raises it again.
        why = f"{type(error).__name__}: {error}"
    log.info("build() is called again, with random weights: %s", why)
    return TrainingState(build())
