"""The script's code before a loop runs again after each fault. This module finds what that does to the training."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from seamark.live.group import gather
from seamark.live.loop_source import Loop
from seamark.live.misuse import ChangeOutsideCommit
from seamark.live.state import TrainingState
from seamark.notices import tell_user

MOST_NAMES = 8


class IdleParameters:
    """The parameters while no loop runs: after ``call.live``, and after the last step."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self.checksums = state.checksums()
        self._types = [one.dtype for one in state.all_parameters()]

    def changed(self) -> dict[str, int]:
        """The new checksums of those with other values. To convert a model's type again changes nothing."""
        same_type = (one.dtype == before for one, before in zip(self._state.all_parameters(), self._types, strict=True))
        now = zip(self._state.checksums().items(), same_type, strict=True)
        return {name: value for (name, value), is_compared in now if is_compared and value != self.checksums[name]}

    def check(self, step: int, raise_if_interrupted: Callable[[], None]) -> None:
        """Ends the job if the script has changed a parameter. All ranks call this together."""
        changed = self.changed()
        # An aborted broadcast of DDP leaves wrong values, which are not the script's fault.
        raise_if_interrupted()
        if not any(gather(bool(changed))):
            return
        # DDP gives all ranks the values of one of them.
        told = gather(self.checksums)
        own = [name for name, value in changed.items() if all(rank.get(name) != value for rank in told)]
        for name in next(filter(None, gather(own[:1])), ()):
            raise ChangeOutsideCommit(
                f"{name} was changed between call.live() and step {step}. After a fault that code runs again, and "
                "would change the trained weights: load or initialise weights in build(), and pass later changes to "
                "live.commit()"
            )


def name_continuation(step: int, directory: str, wanted: Mapping[str, str], saved: Mapping[str, str]) -> None:
    """Tells the user that a run continues a saved state, and which settings of the script have no effect."""
    replaced = [f"{name} is {saved[name]}, not {one}" for name, one in wanted.items() if saved.get(name, one) != one]
    settings = f", with its settings: {_some(replaced, '; ')}. For a new training, name another directory"
    tell_user(f"the training continues from step {step}, which is saved in {directory}{settings if replaced else ''}")


def name_carried(loop: Loop, variables: Mapping[str, Any], is_restored: Callable[[object], bool]) -> None:
    """Tells the user which variables of a loop have begun again, although the training has not."""
    if names := loop.carried(variables, is_restored):
        tell_user(
            f"the training goes on, but the loop's variables {_some(names, ', ')} have their first values again. If "
            "the result depends on them, return them from build() in a dict; take batches from live.data()"
        )


def _some(texts: list[str], between: str) -> str:
    more = len(texts) - MOST_NAMES
    return between.join(texts[:MOST_NAMES]) + (f" and {more} more" if more > 0 else "")
