"""Follows the updates that belong to no protected loop, and tells the user when there are more than a setup makes."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Sequence
from typing import Any

from seamark._auto.adapters import found_trainings
from seamark._auto.loops import unseen_updates
from seamark._auto.loops.level import Level

MAX_UPDATES_OUTSIDE_LOOPS = 3
"""The number of updates allowed outside a training loop without a warning, as for warm-up or loading a checkpoint."""


class StrayUpdates:
    """The updates and backward passes of this process while no training loop is protected.

    Attributes:
        deferred_warning: waits for the next update. If the missing rank has failed, the restart comes first.
    """

    def __init__(self, optimizers: Collection[Any]) -> None:
        self._optimizers = optimizers
        self.deferred_warning = ""
        self._has_told_of_no_loop = False
        self._outside_loops = 0
        self._alone = 0
        self._backward = unseen_updates.BackwardWatch()
        self._around_backward = weakref.WeakSet[Level]()
        """The loops that were running when the ``BackwardWatch`` last checked the weights."""

    def count_anew(self) -> None:
        """Allows further updates outside of loops, after a training loop has ended."""
        self._backward = unseen_updates.BackwardWatch()
        self._outside_loops = 0

    def note_outside_loops(self) -> None:
        """Counts an update that no loop is around."""
        self._outside_loops += 1
        if self._outside_loops > MAX_UPDATES_OUTSIDE_LOOPS:
            self._tell_that_no_loop_is_found()

    def note_unprotected(self, *, has_closure: bool) -> None:
        """Counts an update in a loop that is left alone, and gives the deferred warning when that is due."""
        if not (reason := self.deferred_warning):
            return
        self._alone += 1
        # With a closure, the step's collectives come after the optimizer's hook.
        if self._alone > has_closure:
            self.deferred_warning = ""
            found_trainings.leave_alone(reason, is_trainer=False)

    @property
    def watches_backward(self) -> bool:
        """Whether a further backward pass may still lead to a loop without an optimizer."""
        return self._backward.changes <= MAX_UPDATES_OUTSIDE_LOOPS

    def find_by_hand(
        self, outputs: Any, levels: Sequence[Level], *, is_in_script: bool
    ) -> tuple[unseen_updates.HandUpdates, list[Level]] | None:
        """Returns the updates that the script has made by hand since the last backward pass, and their loops."""
        if (weights := self._backward.changed_weights(outputs, has_optimizer=bool(self._optimizers))) is None:
            return None
        # The innermost loop around both passes makes the steps. Any loop inside of it only accumulates gradients.
        around = [level for level in levels if level in self._around_backward]
        self._around_backward = weakref.WeakSet(levels if is_in_script else ())
        if weights and around and not self._optimizers:
            return unseen_updates.HandUpdates(around[-1].site.name, weights), around
        if not self.watches_backward:
            self._tell_that_no_loop_is_found()
        return None

    def _tell_that_no_loop_is_found(self) -> None:
        if not self._has_told_of_no_loop and not self.deferred_warning:
            self._has_told_of_no_loop = True
            found_trainings.tell_of_updates(*unseen_updates.place_of_update(has_optimizer=bool(self._optimizers)))
