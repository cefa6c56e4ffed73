"""Compares two passes over the same steps, and words the verdict. This module is pure.

Nondeterministic kernels change a loss too, but their effect starts tiny and grows, whereas lost state starts with a
jump. So only the first difference is judged, in units of the median change of the loss between two steps.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from seamark._storage.traces import StepRecord
from seamark._worker.connection.notices import some
from seamark.protocol.messages import CLOSE, DIFFERS, IDENTICAL, NOT_CHECKED, ResumeVerdict, StepLoss

JUMP, TINY = 0.05, 0.002
"""A first difference above `JUMP` is no noise, and one below `TINY` is."""
UNDECIDED_STEPS = 8
"""The number of steps in which a first difference between these limits may still reach `JUMP`."""
FIRST_STEP_ON_CPU = 1e-3
"""The relative tolerance for the first loss after a resume on a CPU. No noise of a gradient has reached it yet."""
ZERO_ON_GPU = 1e-6
"""The absolute tolerance on a GPU. A loss whose terms cancel, as in GRPO, consists of rounding errors."""
BATCH, OPTIMIZER, RNG = "batch", "optimizer", "RNG state of "
"""The names of a record's digests, or their prefix."""
UNSEEN_STATE = "The script may keep state in compiled code, another process or a file, or may not be deterministic"
GPU_KERNELS = "Nondeterministic GPU kernels can cause this too, above all if the script samples from its model"


class Finding(NamedTuple):
    """What one rank has found.

    Attributes:
        pairs: the first and the second record of each compared step.
        differs_at: the first step with a difference that noise does not explain; None if there is none.
        difference: describes that difference.
        why_not: completes "not checked, because", if there are no ``pairs``.
        lost, possible: as in ``Suspects``.
    """

    pairs: Sequence[tuple[StepRecord, StepRecord]] = ()
    differs_at: int | None = None
    difference: str = ""
    why_not: str = ""
    lost: tuple[str, ...] = ()
    possible: tuple[str, ...] = ()


def compare(first: Mapping[int, StepRecord], again: Mapping[int, StepRecord], resumed_from: int) -> Finding:
    """Compares the records of the repeated steps. The earlier records in ``first`` show how much the loss varies."""
    pairs = [(first[step], again[step]) for step in sorted(first.keys() & again.keys()) if step >= resumed_from]
    judged_until, undecided = math.inf, None
    for before, now in pairs:
        differences, size = list(_exact_differences(before, now)), 0.0
        for number, (old, new) in enumerate(zip(before.losses, now.losses, strict=False)):
            if now.step <= judged_until and not _is_same(old, new):
                own = abs(new - old) / _unit(first, before, number, is_first=now.step == resumed_from)
                size = max(size, own if math.isfinite(own) else math.inf)
                if size >= JUMP:
                    differences.insert(0, f"loss {_both(new, old)}")
                    break
        if differences and undecided is not None and size >= JUMP:
            return Finding(pairs, undecided, f"by step {now.step}, {'; '.join(differences)}")
        if differences:
            return Finding(pairs, now.step, "; ".join(differences))
        if size and judged_until == math.inf:
            judged_until, undecided = (now.step, None) if size < TINY else (now.step + UNDECIDED_STEPS, now.step)
    return Finding(pairs)


def _exact_differences(before: StepRecord, now: StepRecord) -> Iterator[str]:
    """Yields the differences in what noise can't change."""
    for old, new in zip(before.rates, now.rates, strict=False):
        # Another CPU may compute a schedule with other last bits.
        if not math.isclose(old, new, rel_tol=1e-6):
            yield f"learning rate {_both(new, old)}"
            break
    names = [name for name, digest in now.digests.items() if before.digests.get(name, digest) != digest]
    # A batch may carry a time stamp or an id that the model does not see.
    if BATCH in names and not (now.losses and before.losses[:1] == now.losses[:1]):
        yield "another batch"
    if OPTIMIZER in names:
        yield "another optimizer state"
    if generators := [name.removeprefix(RNG) for name in names if name.startswith(RNG)]:
        yield f"another {RNG}{' and '.join(generators)}"


def _unit(first: Mapping[int, StepRecord], record: StepRecord, number: int, *, is_first: bool) -> float:
    """Returns the amount by which a difference in the loss with this ``number`` is divided."""
    losses = [each.losses[number] for _, each in sorted(first.items()) if len(each.losses) > number]
    changes = [abs(later - earlier) for earlier, later in itertools.pairwise(filter(math.isfinite, losses))]
    size = abs(record.losses[number])
    unit = median(changes) if changes else size
    if is_first and number == 0 and not record.on_gpu:
        unit = min(unit, FIRST_STEP_ON_CPU * size / JUMP)
    rounding = max(4 * record.precision * size, ZERO_ON_GPU if record.on_gpu else 1e-30)
    return max(unit, rounding / JUMP)


def _is_same(old: float, new: float) -> bool:
    return old == new or (math.isnan(old) and math.isnan(new))


def _both(new: float, old: float) -> str:
    digits = next((digits for digits in range(4, 17) if f"{new:.{digits}g}" != f"{old:.{digits}g}"), 17)
    return f"{new:.{digits}g}, before {old:.{digits}g}"


def verdict_of(findings: Mapping[int, Finding], ranks: int, resumed_from: int, source: str) -> ResumeVerdict:
    """Combines the findings, which are keyed by rank. ``ranks`` is the world size."""
    checked = {rank: finding for rank, finding in findings.items() if finding.pairs}
    differing = sorted((each.differs_at, rank) for rank, each in checked.items() if each.differs_at is not None)
    differs_at, rank = differing[0] if differing else (-1, min(checked or findings))
    lost = tuple(dict.fromkeys(name for each in findings.values() for name in each.lost))
    possible = tuple(dict.fromkeys(name for each in findings.values() for name in each.possible if name not in lost))
    compared, shown = len({now.step for each in checked.values() for _, now in each.pairs}), findings[rank]
    if differing:
        outcome, text = DIFFERS, f"the resumed run differs from step {differs_at} on"
        text += f", on rank {rank}: {shown.difference}" if ranks > 1 else f": {shown.difference}"
    elif checked:
        outcome, agreement = _agreement([pair for each in checked.values() for pair in each.pairs])
        steps = "1 repeated step" if compared == 1 else f"{compared} repeated steps"
        where = f" on {len(checked)} of {ranks} ranks" if len(checked) < ranks else ""
        text = f"checked {steps}{where}: {agreement}"
        # A step is recorded before its update, which shows only in the next loss.
        if all(now.step == resumed_from for each in checked.values() for _, now in each.pairs):
            text += ", up to its update"
    else:
        outcome, text = NOT_CHECKED, f"not checked, because {shown.why_not}"
    sentences = [text, f"Not restored: {some(lost, ', ')}" if lost else ""]
    # Only identical losses clear the suspects: a normalization can shrink the effect of lost state to that of noise.
    if possible and outcome != IDENTICAL:
        sentences.append(f"Snapshots may not cover: {some(possible, ', ')}")
    if differing and not lost and not possible:
        sentences.append(UNSEEN_STATE)
    if differing and any(now.on_gpu for _, now in shown.pairs):
        sentences.append(GPU_KERNELS)
    before, again = (tuple(filter(None, (loss_of(pair[side]) for pair in shown.pairs))) for side in range(2))
    text = ". ".join(filter(None, sentences))
    return ResumeVerdict(resumed_from, outcome, text, source, compared, differs_at, rank, lost, possible, before, again)


def _agreement(pairs: Sequence[tuple[StepRecord, StepRecord]]) -> tuple[str, str]:
    """Returns the outcome for steps without a difference, and a text that claims only what was compared."""
    losses = [both for before, now in pairs for both in zip(before.losses, now.losses, strict=False)]
    has_batches = any(before.digests.get(BATCH, -1) == now.digests.get(BATCH) for before, now in pairs)
    same = "same batches and RNG state" if has_batches else "same learning rates and RNG state"
    if not losses:
        return CLOSE, f"{same}, but they have no loss to compare"
    distances = [abs(new - old) for old, new in losses if not _is_same(old, new)]
    if not distances:
        return IDENTICAL, "identical"
    size = max(abs(loss) for both in losses for loss in both)
    return CLOSE, f"{same}, losses within {100 * max(distances) / size:.2g} %"


def loss_of(record: StepRecord) -> StepLoss | None:
    """Returns a record's first loss for a report, or None if it has no finite one."""
    return StepLoss(record.step, record.losses[0]) if record.losses and math.isfinite(record.losses[0]) else None
