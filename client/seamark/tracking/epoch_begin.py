"""The code at the begin of an epoch runs again when that epoch goes on, and has to compute what it did the first time.

So it gets the generators and the small objects as they were then. The weights of that moment are gone. If a variable
comes out differently for that reason, the user is told.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from seamark._state.checksums import content_of
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._state.state_dicts import local
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import own_rank
from seamark._worker.notices import some, tell_user

RECENT = 3_600.0
"""Seconds. A number so near to a clock is taken for a time."""


class EpochBegin:
    """What an epoch has begun with.

    Args:
        objects: the tracked ones. They are put back to ``saved``, if that is given.
        variables: those of the script's function, before the epoch's code.
        saved: as `packed` has returned it in the same epoch.
    """

    def __init__(self, objects: TrackedState, variables: Mapping[str, Any], saved: Mapping[str, Any] | None) -> None:
        self._objects = objects
        # The id of a number is soon that of another one.
        self._earlier = {id(thing) for thing in variables.values() if type(thing) is not float}
        self._numbers = {name: thing for name, thing in variables.items() if type(thing) is float}
        self._saved = saved
        self._computed: dict[str, int] = {}
        if saved:
            objects.load_small(saved["objects"])
            if saved["rank"] == own_rank():
                put_back_random_numbers(saved["generators"])
        self._begin = {"rank": own_rank(), "generators": get_random_numbers(), "objects": objects.small()}

    def before_loop(self, number: int, variables: Mapping[str, Any]) -> None:
        """Takes note of what the epoch's code has computed before this loop in it, and compares with the first time."""
        self._computed = computed = {
            name: found
            for name, thing in variables.items()
            if id(thing) not in self._earlier
            and thing is not self._numbers.get(name)
            and (found := self._checksum(thing)) is not None
        }
        if self._saved and (self._saved["loop"], self._saved["rank"]) == (number, own_rank()):
            before = self._saved["computed"]
            if differing := [name for name, checksum in computed.items() if before.get(name, checksum) != checksum]:
                tell_user(
                    f"the epoch goes on, but the code before its loop has given {some(differing, ', ')} another value "
                    "than the first time, for example because it has the later weights. If the result depends on that, "
                    "make it before track(), give it to track(), and change it in place"
                )
        self._begin["loop"] = number

    def packed(self) -> dict[str, Any]:
        """The value of ``Metadata.begin_of_the_epoch``."""
        return {**self._begin, "computed": self._computed}

    def _checksum(self, thing: Any) -> int | None:
        """None for what is restored, is no number, tensor, array or model, or can't be read."""
        kind = type(thing)
        if kind is float:
            is_time = any(abs(clock() - thing) < min(RECENT, clock() / 2) for clock in (time.time, time.monotonic))
            return None if is_time or thing != thing else hash(thing)
        if kind is np.ndarray and thing.dtype.kind in "biuf":
            return content_of(torch.from_numpy(thing.copy().reshape(-1).view(np.uint8))).checksum
        if issubclass(kind, nn.Module) and not self._objects.state.has(thing):
            return hash(tuple(self._checksum(parameter) or 0 for parameter in thing.parameters()))
        if issubclass(kind, torch.Tensor) and thing.layout is torch.strided and not (thing.is_meta or thing.is_nested):
            return content_of(local(thing)).checksum
        return None
