"""Decides which differences between the losses of two passes noise can't explain. This module is pure.

Nondeterministic kernels change the gradients, and with them all weights and losses after the next update, by amounts
that grow without bound. So a later loss counts only as long as the run has shown itself deterministic.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from statistics import median
from typing import NamedTuple

from seamark._storage.traces import GRADIENTS, StepRecord

JUMP = 0.05
"""The tolerance for a loss that only a forward pass can make noisy, as a share of its usual change in a step."""
LATER_ON_CPU, LATER_ON_GPU = 1e-5, 1e-3
"""The relative tolerances after equal gradients. A batch of another shape may still get another kernel."""
ZERO = 1e-6
"""The absolute tolerance for gradients, and for losses on a GPU. If terms cancel, as in GRPO, rounding is all."""
OF_GRADIENT_NORM = 0.2
"""The relative tolerance for the norm of the first gradients."""
DOUBTFUL_ON_CPU, LEAP, CONFIRMING_STEPS = 1e-3, 0.5, 4
"""On a CPU, such a loss rarely differs by more than the relative amount `DOUBTFUL_ON_CPU`.

Such a difference counts, unless the next steps are compared too and differ by less than `LEAP` times the usual change.
"""
EQUAL_STEPS = 3
"""The number of steps with equal losses that show a run to be deterministic, if its gradients are not known."""


class Mismatch(NamedTuple):
    """A value that differs. With ``is_indirect``, it follows from gradients, so another rank may be the cause."""

    step: int
    text: str
    is_indirect: bool


class LossJudge:
    """Compares the losses and gradients of the repeated steps, in their order.

    Args:
        first: the records of the first pass. They show how much the loss varies.

    Attributes:
        noisy_at: the first step with other gradients; None if there is none.
    """

    def __init__(self, first: Mapping[int, StepRecord], resumed_from: int) -> None:
        self._first, self._next_step = first, resumed_from
        self._has_saved_weights = True
        """Whether no update has come since the resume."""
        self._is_equal = True
        """Whether all losses and gradients so far have the same bits."""
        self._has_gradients = False
        self._equal_steps = 0
        self._doubt: Mismatch | None = None
        """A loss that differs too much for a CPU, but may be noise."""
        self.noisy_at: int | None = None

    def mismatch(self, before: StepRecord, now: StepRecord) -> Mismatch | None:
        """Compares the two records of the next step."""
        if now.step != self._next_step:
            self._has_saved_weights, self._equal_steps = False, 0
        self._next_step = now.step + 1
        early = len(now.losses) if now.update_at is None else now.update_at
        early = early if self._has_saved_weights else 0
        # Only a step's first loss is known to precede its gradients.
        found = self._of_losses(before, now, range(max(early, 1)), early)
        found = found or self._of_gradients(before, now)
        found = found or self._of_losses(before, now, range(max(early, 1), len(now.losses)), early)
        self._has_saved_weights &= now.update_at is None
        self._equal_steps += bool(before.losses and now.losses)
        return found

    def _of_losses(self, before: StepRecord, now: StepRecord, numbers: range, early: int) -> Mismatch | None:
        for number, (old, new) in enumerate(zip(before.losses, now.losses, strict=False)):
            if number not in numbers or is_same(old, new):
                continue
            tolerance = self._tolerance(before, number, is_early=number < early)
            self._is_equal = False
            distance, text = abs(new - old), f"loss {both(new, old)}"
            if tolerance is not None and not (math.isfinite(old) and distance <= tolerance):
                return Mismatch(now.step, text, is_indirect=number >= early)
            if self._doubt and now.step <= self._doubt.step + CONFIRMING_STEPS and self._leaps(before, number, new):
                return self._doubt
            if number < early and not before.on_gpu and distance > DOUBTFUL_ON_CPU * abs(old):
                self._doubt = self._doubt or Mismatch(now.step, text, is_indirect=False)
                if self._doubt.step + CONFIRMING_STEPS not in self._first:
                    return self._doubt
        return None

    def _leaps(self, record: StepRecord, number: int, new: float) -> bool:
        old = record.losses[number]
        least = max(LEAP * _usual_change(self._first, record, number), 4 * record.precision * abs(old))
        return abs(new - old) > least

    def _tolerance(self, record: StepRecord, number: int, *, is_early: bool) -> float | None:
        """Returns by how much a loss may differ, or None if noise can explain any difference."""
        size = abs(record.losses[number])
        if self._is_equal and self._has_gradients and not is_early:
            tolerance = size * (LATER_ON_GPU if record.on_gpu else LATER_ON_CPU)
        elif is_early or (self._is_equal and self._equal_steps >= EQUAL_STEPS):
            tolerance = JUMP * _usual_change(self._first, record, number)
        else:
            return None
        return max(tolerance, 4 * record.precision * size, ZERO if record.on_gpu else 0.0)

    def _of_gradients(self, before: StepRecord, now: StepRecord) -> Mismatch | None:
        if not (are_equal := equal_gradients(before, now)):
            return None
        self._has_gradients = True
        if all(are_equal):
            return None
        self._is_equal = False
        self.noisy_at = now.step if self.noisy_at is None else self.noisy_at
        old, new = before.gradient_norm, now.gradient_norm
        is_far = math.isfinite(old + new) and not math.isclose(old, new, rel_tol=OF_GRADIENT_NORM, abs_tol=ZERO)
        # Noise has random signs, and so hardly changes a norm.
        if self._has_saved_weights and is_far and old:
            return Mismatch(now.step, f"gradients {new / old:.3g} times as large as before", is_indirect=True)
        return None


def equal_gradients(before: StepRecord, now: StepRecord) -> list[bool]:
    """Returns whether the gradients have the same bits, for each optimizer whose gradients both records have."""
    names = (name for name in now.digests if name.startswith(GRADIENTS) and name in before.digests)
    return [before.digests[name] == now.digests[name] for name in names]


def _usual_change(first: Mapping[int, StepRecord], record: StepRecord, number: int) -> float:
    losses = [each.losses[number] for _, each in sorted(first.items()) if len(each.losses) > number]
    changes = [abs(later - earlier) for earlier, later in itertools.pairwise(filter(math.isfinite, losses))]
    return median(changes) if changes else abs(record.losses[number])


def is_same(old: float, new: float) -> bool:
    """Returns whether two losses are equal, or both NaN."""
    return old == new or (math.isnan(old) and math.isnan(new))


def both(new: float, old: float) -> str:
    """Shows two values with enough digits to tell them apart."""
    digits = next((digits for digits in range(4, 17) if f"{new:.{digits}g}" != f"{old:.{digits}g}"), 17)
    return f"{new:.{digits}g}, before {old:.{digits}g}"
