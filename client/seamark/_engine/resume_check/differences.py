"""Lists the differences between two passes over the same steps, each with what it proves. This module is pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from seamark._engine.resume_check.batch_window import Digests, begun_loaders, loader_of, used_loaders
from seamark._engine.resume_check.chances import Circumstances, follows_clock, other_generators
from seamark._engine.resume_check.evidence import Difference, Proof, Subject
from seamark._engine.resume_check.losses import LossJudge, both, is_other
from seamark._storage.traces import (
    AFTER_STEP,
    BATCH,
    BEFORE_STEP,
    DATA,
    LOOP,
    MACHINE,
    OPTIMIZER,
    OPTIMIZER_STATE,
    RNG,
    STEPS_ON_GPU,
    WEIGHTS,
    StepRecord,
)

OTHER_WEIGHTS, OTHER_OPTIMIZER = "other weights", "another optimizer state"


class StepJudge:
    """Compares the records of the repeated steps, in their order. ``first`` has all records of the first pass."""

    def __init__(self, first: Mapping[int, StepRecord], resumed_from: int, known: Circumstances) -> None:
        self._first = first
        self._resumed_from = resumed_from
        self._losses = LossJudge(
            first,
            resumed_from,
            was_deterministic=known.was_deterministic,
            presumes_determinism=known.presumes_determinism,
            suspects_edit=known.is_edited and not (known.has_compiled or known.has_other_frozen),
        )
        self._is_unseeded = bool(known.unseeded)
        self._is_edited = known.is_edited
        self._begun: set[str] = set()
        """The loaders that have begun a pass since the snapshot. The script may have made these from its weights."""
        self._has_other_draws = False

    @property
    def noisy_at(self) -> float:
        """As in `LossJudge`."""
        return self._losses.noisy_at

    def differences(self, before: StepRecord, now: StepRecord) -> list[Difference]:
        """Compares the two records of the next step."""
        self._losses.begin(before, now)
        self._begun |= begun_loaders(before.batches)
        generators = other_generators(before, now)
        self._has_other_draws |= bool(generators)
        of_begin = [
            *self._of_state(before, now),
            *self._of_rates(before, now),
            *self._of_item(before, now),
            *self._of_generators(now.step, generators),
        ]
        of_losses = self._losses.differences(before, now)
        # A step's batches include those after its update.
        return [*of_losses, *of_begin, *self._of_loaders(before, now), *self._of_effect(before, now)]

    def _of_computed(self) -> Proof:
        """Returns what a value proves that the script may compute from its weights."""
        if not self._losses.updates:
            return Proof.UNLESS_CHANCE
        return Proof.IF_DETERMINISTIC if self._losses.is_deterministic else Proof.NEVER

    def _of_schedule(self, step: int) -> Proof:
        """Returns what a learning rate or a step count proves."""
        if step == self._resumed_from:
            return Proof.ALWAYS
        # A lost scheduler shows at once. Noise has to grow before it tips a decision, such as that on a plateau.
        return Proof.UNLESS_CHANCE if self._losses.updates <= 1 else self._of_computed()

    def _of_state(self, before: StepRecord, now: StepRecord) -> Iterator[Difference]:
        is_first = now.step == self._resumed_from
        if is_first and is_other(WEIGHTS, before, now):
            yield Difference(now.step, OTHER_WEIGHTS, Subject.STATE, Proof.ALWAYS)
        has_other_counts = is_other(OPTIMIZER, before, now) or is_other(STEPS_ON_GPU, before, now)
        if has_other_counts or (is_first and is_other(OPTIMIZER_STATE, before, now)):
            yield Difference(now.step, OTHER_OPTIMIZER, Subject.STATE, self._of_schedule(now.step))

    def _of_effect(self, before: StepRecord, now: StepRecord) -> Iterator[Difference]:
        # The same code may copy weights at a time, as for an evaluation.
        names = (name for name in now.digests if name.startswith(AFTER_STEP) and self._is_edited)
        for name in (name.removeprefix(AFTER_STEP) for name in names):
            if is_other(AFTER_STEP + name, before, now) and not is_other(BEFORE_STEP + name, before, now):
                proof = Proof.IF_DETERMINISTIC if self._losses.is_deterministic else Proof.NEVER
                yield Difference(now.step, f"another update of {name}", Subject.UPDATE, proof)
                return

    def _of_rates(self, before: StepRecord, now: StepRecord) -> Iterator[Difference]:
        for number, (old, new) in enumerate(zip(before.rates, now.rates, strict=False)):
            # Another CPU may compute a schedule with other last bits.
            if math.isclose(old, new, rel_tol=1e-6):
                continue
            text = f"learning rate {both(new, old)}"
            if follows_clock(self._first, number, new):
                self._losses.note_noise(now.step)
                yield Difference(now.step, text, Subject.STATE, Proof.NEVER, "a schedule that follows the clock")
            else:
                yield Difference(now.step, text, Subject.STATE, self._of_schedule(now.step))
            return

    def _of_item(self, before: StepRecord, now: StepRecord) -> Iterator[Difference]:
        if is_other(LOOP, before, now):
            return
        # The numbers and strings of an item without arrays may be time stamps, which the model does not see.
        is_unseen = bool(now.losses) and before.losses[:1] == now.losses[:1]
        if is_other(DATA, before, now) or (is_other(BATCH, before, now) and not is_unseen):
            yield _of_contents(before, now, "another batch", self._of_computed())

    def _of_generators(self, step: int, generators: list[str]) -> Iterator[Difference]:
        text = f"another {RNG}{' and '.join(generators)}"
        if generators == ["random"]:
            # Libraries draw ids and delays from it. If the training does so too, its batches or losses show that.
            yield Difference(step, text, Subject.DRAW, Proof.NEVER, "a library's thread")
        elif generators:
            yield Difference(step, text, Subject.DRAW, self._of_computed())

    def _of_loaders(self, before: StepRecord, now: StepRecord) -> Iterator[Difference]:
        with_other_indices = _other_loaders(before.indices, now.indices)
        for loader in with_other_indices:
            # A sampler may draw each index only when it is needed, or without a seed.
            is_drawn = self._is_unseeded or (self._has_other_draws and now.step != self._resumed_from)
            proof = self._of_computed() if is_drawn or loader in self._begun else Proof.ALWAYS
            yield Difference(now.step, f"other samples from {_shown(loader)}", Subject.STATE, proof)
        indexed = used_loaders(before.indices)
        for loader in _other_loaders(before.batches, now.batches):
            if loader not in with_other_indices:
                is_settled = loader in indexed and loader not in self._begun and not self._has_other_draws
                proof = Proof.UNLESS_CHANCE if is_settled else self._of_computed()
                yield _of_contents(before, now, f"other batches from {_shown(loader)}", proof)


def _of_contents(before: StepRecord, now: StepRecord, text: str, proof: Proof) -> Difference:
    if is_other(MACHINE, before, now):
        # A digest does not tell other last bits from other values.
        return Difference(now.step, text, Subject.DRAW, Proof.NEVER, "the rounding of another machine")
    return Difference(now.step, text, Subject.DRAW, proof)


def _other_loaders(before: Digests, now: Digests) -> list[str]:
    """Returns the loaders that both passes have used in a step, and whose digests differ."""
    names = (
        name
        for name, digests in now.items()
        if any(before.get(name, {}).get(count, digest) != digest for count, digest in digests.items())
    )
    return list(dict.fromkeys(map(loader_of, names)))


def _shown(loader: str) -> str:
    return f"the loader of {loader.split()[0]}"
