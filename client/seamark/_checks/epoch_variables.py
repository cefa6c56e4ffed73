"""Names the variables that the code at the begin of an epoch computes differently when it runs again."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from seamark._state.checksums import content_of
from seamark._state.training_state import TrainingState
from seamark._torch.tensors import local
from seamark._worker.notices import some, tell_user

RECENT = 3_600.0
"""Seconds. A number so near to a clock is taken for a time."""


class EpochVariables:
    """The variables of the script's function, as they are before the code of an epoch."""

    def __init__(self, state: TrainingState, variables: Mapping[str, Any]) -> None:
        self._state = state
        # The id of a number is soon that of another one.
        self._earlier = {id(thing) for thing in variables.values() if type(thing) is not float}
        self._numbers = {name: thing for name, thing in variables.items() if type(thing) is float}

    def compare(self, variables: Mapping[str, Any], first_time: Mapping[str, int]) -> dict[str, int]:
        """Returns the checksums of what was computed since, and names what had others the first time."""
        computed = {
            name: found
            for name, thing in variables.items()
            if id(thing) not in self._earlier
            and thing is not self._numbers.get(name)
            and (found := self._checksum(thing)) is not None
        }
        if differing := [name for name, checksum in computed.items() if first_time.get(name, checksum) != checksum]:
            tell_user(
                f"the epoch goes on, but the code before its loop has given {some(differing, ', ')} another value "
                "than the first time, for example because it has the later weights. If the result depends on that, "
                "make it before track(), give it to track(), and change it in place"
            )
        return computed

    def _checksum(self, thing: Any) -> int | None:
        """None for what is restored, is no number, tensor, array or model, or can't be read."""
        kind = type(thing)
        if kind is float:
            is_time = any(abs(clock() - thing) < min(RECENT, clock() / 2) for clock in (time.time, time.monotonic))
            return None if is_time or thing != thing else hash(thing)
        if kind is np.ndarray and thing.dtype.kind in "biuf":
            return content_of(torch.from_numpy(thing.copy().reshape(-1).view(np.uint8))).checksum
        if issubclass(kind, nn.Module) and not self._state.has(thing):
            return hash(tuple(self._checksum(parameter) or 0 for parameter in thing.parameters()))
        if issubclass(kind, torch.Tensor) and thing.layout is torch.strided and not (thing.is_meta or thing.is_nested):
            return content_of(local(thing)).checksum
        return None
