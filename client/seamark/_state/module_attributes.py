"""Tells the user what a tracked loop changes beside its tracked objects."""

from __future__ import annotations

from collections.abc import Mapping

from seamark._state.training_state import TrainingState
from seamark._worker.notices import some, tell_user


class ModuleAttributes:
    """The numbers that the modules of the tracked models have as plain attributes, such as a counter.

    They are not restored, because some describe a cache that a new process does not have.
    """

    def __init__(self, state: TrainingState) -> None:
        self._first = [
            (f"{path}.{name}", vars(module), name, value)
            for owner, model in state.models()
            for path, module in model.named_modules(prefix=owner)
            if not hasattr(module, "reducer")
            for name, value in vars(module).items()
            if type(value) in (int, float, bool) and name != "training" and name[0] != "_" and "cache" not in name
        ]

    def changed(self) -> dict[str, str]:
        """By their full names, those with another value than at first."""
        now = ((path, values.get(name), first) for path, values, name, first in self._first)
        return {path: repr(value) for path, value, first in now if type(value) in (int, float, bool) and value != first}

    def name_losses(self, saved: Mapping[str, str]) -> None:
        """Names those that `changed` has returned, unless the script has set them again."""
        if lost := [path for path, _ in sorted(saved.items() - self.changed().items())]:
            tell_user(
                f"the training goes on, but these attributes have their first values again: {some(lost, ', ')}. If the "
                "result depends on them, make them buffers, or set them from the step"
            )
