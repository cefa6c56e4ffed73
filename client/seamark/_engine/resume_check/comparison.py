"""Compares two passes over the same steps, and words the verdict. This module is pure.

The verdict rests on what nondeterministic kernels can't change: the state before the first update, the batches, the
learning rates and the RNG states. ``losses`` decides what the losses prove besides.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from seamark._engine.resume_check.losses import LossJudge, both, equal_gradients, is_same
from seamark._protocol.messages import CLOSE, DIFFERS, IDENTICAL, INCOMPLETE, NOT_CHECKED, ResumeVerdict, StepLoss
from seamark._storage.traces import BATCH, DATA, OPTIMIZER, OPTIMIZER_STATE, RNG, STEPS_ON_GPU, WEIGHTS, StepRecord
from seamark._worker.connection.notices import some

OTHER_WEIGHTS, OTHER_OPTIMIZER = "other weights", "another optimizer state"
KNOWN_LOSS = "Seamark has lost a part of its state"
NO_DIFFERENCE_YET = "no difference yet, but the state is incomplete"
UNSEEN_STATE = "The script may keep state in compiled code, another process or a file, or may not be deterministic"
GPU_KERNELS = "Nondeterministic GPU kernels can cause this too if the script samples from its model"

Pair = tuple[StepRecord, StepRecord]
"""The first and the second record of a step."""


class Finding(NamedTuple):
    """What one rank has found.

    Attributes:
        pairs: the compared steps.
        differs_at: the first step with a difference that noise does not explain; None if there is none.
        difference: describes that difference.
        is_indirect: whether only gradients, or losses after an update, show it.
        noisy_at: the first step with other gradients; None if there is none.
        why_not: completes "not checked, because", if there are no ``pairs``.
        lost, possible: as in ``Suspects``. ``lost`` also has the known losses.
        gpus: the models of the GPU in the first and in the second pass; empty if unknown.
    """

    pairs: Sequence[Pair] = ()
    differs_at: int | None = None
    difference: str = ""
    is_indirect: bool = False
    noisy_at: int | None = None
    why_not: str = ""
    lost: tuple[str, ...] = ()
    possible: tuple[str, ...] = ()
    gpus: tuple[str, str] = ("", "")


def compare(first: Mapping[int, StepRecord], again: Mapping[int, StepRecord], resumed_from: int) -> Finding:
    """Compares the records of the repeated steps. The earlier records in ``first`` show how much the loss varies."""
    pairs = [(first[step], again[step]) for step in sorted(first.keys() & again.keys()) if step >= resumed_from]
    judge = LossJudge(first, resumed_from)
    for before, now in pairs:
        exact = list(_exact_differences(before, now, is_first=now.step == resumed_from))
        mismatch = judge.mismatch(before, now)
        if mismatch and mismatch.step < now.step:
            return Finding(pairs, mismatch.step, mismatch.text, mismatch.is_indirect, judge.noisy_at)
        if texts := [mismatch.text, *exact] if mismatch else exact:
            is_indirect = mismatch is not None and mismatch.is_indirect and not exact
            return Finding(pairs, now.step, "; ".join(texts), is_indirect, judge.noisy_at)
    return Finding(pairs, noisy_at=judge.noisy_at)


def with_known_loss(finding: Finding, resumed_from: int) -> Finding:
    """Returns the finding of a rank that has lost something without which the training must differ."""
    if finding.differs_at is not None and not finding.is_indirect:
        return finding
    return finding._replace(differs_at=resumed_from, difference=KNOWN_LOSS, is_indirect=False)


def _exact_differences(before: StepRecord, now: StepRecord, *, is_first: bool) -> Iterator[str]:
    """Yields the differences in what noise can't change."""
    names = {name for name, digest in now.digests.items() if before.digests.get(name, digest) != digest}
    if is_first and WEIGHTS in names:
        yield OTHER_WEIGHTS
    if names & {OPTIMIZER, STEPS_ON_GPU} or (is_first and OPTIMIZER_STATE in names):
        yield OTHER_OPTIMIZER
    for old, new in zip(before.rates, now.rates, strict=False):
        # Another CPU may compute a schedule with other last bits.
        if not math.isclose(old, new, rel_tol=1e-6):
            yield f"learning rate {both(new, old)}"
            break
    # A batch may carry something that the model does not see.
    if names & {BATCH, DATA} and not (now.losses and before.losses[:1] == now.losses[:1]):
        yield "another batch"
    elif loaders := [name.split()[0] for name, is_equal in _compared_loaders(before, now) if not is_equal]:
        yield f"other batches from the loader of {' and '.join(dict.fromkeys(loaders))}"
    if generators := [name.removeprefix(RNG) for name in now.digests if name in names and name.startswith(RNG)]:
        yield f"another {RNG}{' and '.join(generators)}"


def _compared_loaders(before: StepRecord, now: StepRecord) -> Iterator[tuple[str, bool]]:
    """Yields the loaders that both passes have used, and whether their batches are equal.

    An evaluation may be due at a time, and so come in only one pass.
    """
    for name, digests in now.batches.items():
        if earlier := before.batches.get(name):
            yield name, all(earlier.get(count, digest) == digest for count, digest in digests.items())


def verdict_of(findings: Mapping[int, Finding], ranks: int, resumed_from: int, source: str) -> ResumeVerdict:
    """Combines the findings, which are keyed by rank. ``ranks`` is the world size."""
    checked = {rank: finding for rank, finding in findings.items() if finding.pairs}
    differs_at, rank = _first_difference(findings) or (-1, min(checked or findings))
    lost = tuple(dict.fromkeys(name for each in findings.values() for name in each.lost))
    possible = tuple(dict.fromkeys(name for each in findings.values() for name in each.possible if name not in lost))
    pairs, shown = [pair for each in checked.values() for pair in each.pairs], findings[rank]
    compared = {before.step for before, _ in pairs if before.is_of_step}
    if differs_at >= 0:
        outcome, text = DIFFERS, f"the resumed run differs from step {differs_at} on"
        text += f", on rank {rank}: {shown.difference}" if ranks > 1 else f": {shown.difference}"
    elif checked:
        outcome, agreement = (INCOMPLETE, NO_DIFFERENCE_YET) if lost else _agreement(pairs)
        steps = "1 repeated step" if len(compared) == 1 else f"{len(compared)} repeated steps"
        where = f" on {len(checked)} of {ranks} ranks" if len(checked) < ranks else ""
        text = f"checked {steps}{where}: {agreement}"
        # A step is recorded before its update, which shows only in the next loss.
        if compared == {resumed_from} and not lost:
            text += ", up to its update"
    else:
        outcome, text = NOT_CHECKED, f"not checked, because {shown.why_not}"
    sentences = [text, f"Not restored: {some(lost, ', ')}" if lost else ""]
    # Only identical losses clear the suspects: a normalization can shrink the effect of lost state to that of noise.
    if possible and outcome != IDENTICAL:
        sentences.append(f"Snapshots may not cover: {some(possible, ', ')}")
    if outcome == DIFFERS and not lost:
        sentences += _other_causes(shown, has_suspects=bool(possible))
    before, again = (tuple(filter(None, (loss_of(pair[side]) for pair in shown.pairs))) for side in range(2))
    text = ". ".join(filter(None, sentences))
    count = len(compared)
    return ResumeVerdict(resumed_from, outcome, text, source, count, differs_at, rank, lost, possible, before, again)


def _first_difference(findings: Mapping[int, Finding]) -> tuple[int, int] | None:
    """Returns the step and the rank of the first difference."""
    noisy_at = min((each.noisy_at for each in findings.values() if each.noisy_at is not None), default=math.inf)
    differences = [
        (each.differs_at, each.is_indirect, rank)
        for rank, each in findings.items()
        # The noise of one stage of a pipeline reaches the losses of all stages.
        if each.differs_at is not None and not (each.is_indirect and noisy_at < each.differs_at)
    ]
    if not differences:
        return None
    step, _, rank = min(differences)
    return step, rank


def _other_causes(finding: Finding, *, has_suspects: bool) -> Iterator[str]:
    """Yields what may explain a difference if nothing is known to be lost."""
    if OTHER_WEIGHTS in finding.difference or OTHER_OPTIMIZER in finding.difference:
        yield "Code that runs after the restore may have changed it"
    elif all(finding.gpus) and finding.gpus[0] != finding.gpus[1]:
        yield "The GPU has changed from {} to {}, and random numbers depend on its model".format(*finding.gpus)
    else:
        if not has_suspects:
            yield UNSEEN_STATE
        if any(now.on_gpu for _, now in finding.pairs):
            yield GPU_KERNELS


def _agreement(pairs: Sequence[Pair]) -> tuple[str, str]:
    """Returns the outcome for steps without a difference, and a text that claims only what was compared."""
    losses = [pair for before, now in pairs for pair in zip(before.losses, now.losses, strict=False)]
    same = "same batches and RNG state" if _has_same_batches(pairs) else "same learning rates and RNG state"
    if not losses:
        return CLOSE, f"{same}, but they have no loss to compare"
    if distances := [abs(new - old) for old, new in losses if not is_same(old, new)]:
        if not all(map(math.isfinite, distances)):
            return CLOSE, f"{same}, but a loss is finite in only one of the passes"
        size = max(abs(loss) for pair in losses for loss in pair if math.isfinite(loss))
        return CLOSE, f"{same}, losses within {100 * max(distances) / size:.2g} %"
    if not all(all(equal_gradients(*pair)) for pair in pairs):
        return CLOSE, f"{same}, equal losses and noisy gradients"
    return IDENTICAL, "identical"


def _has_same_batches(pairs: Sequence[Pair]) -> bool:
    """Returns whether most steps had data to compare. The number that ``range`` gives a step is none."""
    have_data = [
        before.digests.get(DATA, -1) == now.digests.get(DATA) or any(_compared_loaders(before, now))
        for before, now in pairs
        if before.is_of_step
    ]
    return 2 * sum(have_data) >= len(have_data)


def loss_of(record: StepRecord) -> StepLoss | None:
    """Returns a record's first loss for a report, or None if it has no finite one."""
    return StepLoss(record.step, record.losses[0]) if record.losses and math.isfinite(record.losses[0]) else None
