"""Compares the losses and gradients of two passes, and tells whether the run is deterministic. This module is pure.

A run *has shown itself deterministic* as long as both passes have run on the same kind of machine, all their losses
and gradients have the same bits, and these include a first gradient or `EQUAL_STEPS` losses in a row. An earlier resume
that was identical in that many steps stands in for the last condition.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from statistics import median

from seamark._engine.resume_check.evidence import Difference, Proof, Subject
from seamark._storage.traces import GRADIENTS, MACHINE, StepRecord

EQUAL_STEPS = 3
JUMP = 0.05
"""The tolerance for a loss that only a forward pass can make noisy, as a share of its usual change in a step."""
LAST_BITS_ON_CPU, LAST_BITS_ON_GPU = 1e-5, 1e-3
"""The relative tolerances in a deterministic run. A batch of another shape may still get another kernel."""
ON_OTHER_MACHINE = 0.05
"""The relative tolerance for a loss that other kernels have computed from the same weights."""
ZERO = 1e-6
"""The absolute tolerance for gradients, and for losses on a GPU. If terms cancel, as in GRPO, rounding is all."""
OF_GRADIENT_NORM, OF_DETERMINISTIC_NORM = 0.2, 1e-3
"""The relative tolerances for the norm of the first gradients."""


class LossJudge:
    """Compares the losses and gradients of the repeated steps, in their order.

    Args:
        first: the records of the first pass. They show how much the loss varies.
        was_deterministic: whether an earlier resume has shown the run to be deterministic.
        presumes_determinism: as in ``Circumstances``.
        suspects_edit: whether only an edit or noise can have changed the last bits of the first step on a CPU.

    Attributes:
        noisy_at: the first step with other bits; infinite if there is none.
        updates: the number of steps with an update since the resume; infinite after steps without a record.
    """

    def __init__(
        self,
        first: Mapping[int, StepRecord],
        resumed_from: int,
        *,
        was_deterministic: bool,
        presumes_determinism: bool,
        suspects_edit: bool,
    ) -> None:
        self._first = first
        self._next_step = resumed_from
        self._was_deterministic = was_deterministic or presumes_determinism
        self._presumes_determinism = presumes_determinism
        self._suspects_edit = suspects_edit
        self._has_gradients = False
        self._is_on_other_machine = False
        self._equal_steps = 0
        self.noisy_at = math.inf
        self.updates = 0.0

    @property
    def is_deterministic(self) -> bool:
        """Whether the run has shown itself deterministic so far."""
        is_shown = self._was_deterministic or self._has_gradients or self._equal_steps >= EQUAL_STEPS
        return is_shown and self.noisy_at == math.inf

    def note_noise(self, step: int) -> None:
        """Notes that the update of this step may differ between the passes of a right run."""
        self.noisy_at = min(self.noisy_at, step)

    def begin(self, before: StepRecord, now: StepRecord) -> None:
        """Moves on to the step of these two records."""
        if now.step != self._next_step:
            self.updates = math.inf
            self._equal_steps = 0
        self._next_step = now.step + 1
        if is_other(MACHINE, before, now):
            self._is_on_other_machine = True
            self.note_noise(now.step - 1)

    def differences(self, before: StepRecord, now: StepRecord) -> list[Difference]:
        """Returns what differs by more than noise can explain. Call it once after each `begin`."""
        until_update = len(now.losses) if now.update_at is None else now.update_at
        early = 0 if self.updates else until_update
        # Only a step's first loss is known to precede its gradients.
        found = [
            *self._of_losses(before, now, range(max(early, 1)), early),
            *self._of_gradients(before, now),
            *self._of_losses(before, now, range(max(early, 1), len(now.losses)), early),
        ]
        self.updates += now.update_at is not None
        self._equal_steps += bool(before.losses and now.losses)
        return found[:1]

    def _of_losses(self, before: StepRecord, now: StepRecord, numbers: range, early: int) -> Iterator[Difference]:
        for number, (old, new) in enumerate(zip(before.losses, now.losses, strict=False)):
            if number not in numbers or is_same(old, new):
                continue
            is_early = number < early
            tolerance = self._tolerance(before, number, is_early=is_early)
            allows_for_noise = is_early and not self._has_same_kernels(before)
            counts_each_bit = is_early and self._counts_each_bit(before)
            self.note_noise(now.step)
            if tolerance is not None and not (math.isfinite(old) and abs(new - old) <= tolerance):
                proof = Proof.UNLESS_CHANCE if allows_for_noise else Proof.IF_DETERMINISTIC
                yield Difference(now.step, f"loss {both(new, old)}", Subject.LOSS, proof)
            elif counts_each_bit:
                yield Difference(now.step, f"loss {both(new, old)}", Subject.LAST_BITS, Proof.IF_DETERMINISTIC)

    def _tolerance(self, record: StepRecord, number: int, *, is_early: bool) -> float | None:
        """Returns by how much a loss may differ, or None if noise can explain any difference."""
        if not (is_early or self.is_deterministic):
            return None
        size = abs(record.losses[number])
        last_bits = max(size * LAST_BITS_ON_GPU, ZERO) if record.on_gpu else size * LAST_BITS_ON_CPU
        least = max(last_bits, 4 * record.precision * size)
        if self._has_same_kernels(record):
            return least
        jump = JUMP * _usual_change(self._first, record, number)
        if self._is_on_other_machine:
            return max(least, jump, ON_OTHER_MACHINE * size, ZERO)
        return max(least, jump)

    def _counts_each_bit(self, record: StepRecord) -> bool:
        """Returns whether a value from before the first update has no tolerance.

        A normalization can shrink the effect of an edit on the loss to its last bits. Noise may be rare, so these only
        raise a doubt, even in a run that has shown itself deterministic.
        """
        return self._suspects_edit and self._presumes_determinism and self.is_deterministic and not record.on_gpu

    def _has_same_kernels(self, record: StepRecord) -> bool:
        # On a GPU, each process may choose its kernels by timing them.
        is_known = self._has_gradients or (self._was_deterministic and not record.on_gpu)
        return self.is_deterministic and (is_known or self._presumes_determinism)

    def _of_gradients(self, before: StepRecord, now: StepRecord) -> Iterator[Difference]:
        are_equal = equal_gradients(before, now)
        if all(are_equal):
            self._has_gradients |= bool(are_equal)
            return
        tolerance = OF_DETERMINISTIC_NORM if self._has_same_kernels(before) else OF_GRADIENT_NORM
        counts_each_bit = self._counts_each_bit(before)
        self.note_noise(now.step)
        old, new = before.gradient_norm, now.gradient_norm
        is_far = math.isfinite(old + new) and not math.isclose(old, new, rel_tol=tolerance, abs_tol=ZERO)
        # Noise has random signs, and so hardly changes a norm.
        if is_far and old and not self.updates:
            text = f"gradients {new / old:.4g} times as large as before"
            yield Difference(now.step, text, Subject.GRADIENTS, Proof.IF_DETERMINISTIC)
        elif counts_each_bit and not self.updates:
            yield Difference(now.step, "other gradients", Subject.LAST_BITS, Proof.IF_DETERMINISTIC)


def is_other(name: str, before: StepRecord, now: StepRecord) -> bool:
    """Returns whether both records have the digest ``name``, with different values."""
    return name in before.digests and name in now.digests and before.digests[name] != now.digests[name]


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
