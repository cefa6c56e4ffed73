"""Builds a run's objects without random initialization, for a rank that is about to load their state.

Initializing weights that are overwritten immediately can take longer than the rest of a restart, so their memory is
left uninitialized. Anything computed from these weights is invalid too. If invalid values end up outside the state that
will be loaded, the objects are rebuilt with normal initialization.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from seamark._state.training_state import TrainingState
from seamark._torch.missing_values import MissingValues, ReadsOfMemory, ValueNeeded

log = logging.getLogger("seamark.live")


def build_to_load(build: Callable[[], Mapping[str, Any]]) -> TrainingState:
    """Calls ``build``, skipping random initialization if possible. The result is invalid until a state is loaded."""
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
