"""The code at the begin of an epoch runs again when that epoch goes on, and has to compute what it did the first time.

So it gets the generators and the small objects as they were then. The weights of that moment are gone. If a variable
comes out differently for that reason, the user is told.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from seamark._checks.epoch_variables import EpochVariables
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import own_rank


class EpochBegin:
    """What an epoch has begun with.

    Args:
        objects: the tracked ones. They are put back to ``saved``, if that is given.
        variables: those of the script's function, before the epoch's code.
        saved: as `before_loop` has returned it in the same epoch.
    """

    def __init__(self, objects: TrackedState, variables: Mapping[str, Any], saved: Mapping[str, Any] | None) -> None:
        self._variables, self._saved = EpochVariables(objects.state, variables), saved or {}
        if saved:
            objects.load_small(saved["objects"])
            if saved["rank"] == own_rank():
                put_back_random_numbers(saved["generators"])
        self._begin = {"rank": own_rank(), "generators": get_random_numbers(), "objects": objects.small()}

    def before_loop(self, number: int, variables: Mapping[str, Any]) -> dict[str, Any]:
        """Checks what the epoch's code has computed before this loop in it. Returns ``Metadata.begin_of_the_epoch``."""
        is_same = (self._saved.get("loop"), self._saved.get("rank")) == (number, own_rank())
        computed = self._variables.compare(variables, self._saved["computed"] if is_same else {})
        return {**self._begin, "loop": number, "computed": computed}
