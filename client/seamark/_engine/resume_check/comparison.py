"""Compares two passes over the same steps, combines what the ranks find, and words the verdict. This module is pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from seamark._engine.resume_check.chances import Circumstances, first_chance
from seamark._engine.resume_check.differences import OTHER_OPTIMIZER, OTHER_WEIGHTS, StepJudge
from seamark._engine.resume_check.evidence import Chance, Difference, Proof, Subject, is_proof
from seamark._engine.resume_check.losses import EQUAL_STEPS, equal_gradients, is_same
from seamark._protocol.messages import (
    CLOSE,
    DIFFERS,
    EQUIVALENT,
    IDENTICAL,
    INCOMPLETE,
    NOT_CHECKED,
    ResumeVerdict,
    StepLoss,
)
from seamark._storage.traces import DATA, StepRecord
from seamark._worker.connection.notices import some

KNOWN_LOSS = "Seamark has lost a part of its state"
UNSEEN_STATE = "The script may keep state in compiled code, another process or a file"
_SHARED = (Subject.GRADIENTS, Subject.UPDATE)

Pair = tuple[StepRecord, StepRecord]
"""The first and the second record of a step."""


class Finding(NamedTuple):
    """What one rank has found.

    Attributes:
        pairs: the compared steps.
        differences: in the order of their steps. Those of losses are left out if this rank's noise explains them.
        noisy_at: the first step with noise; infinite if there is none.
        chance: the first one.
        why_not: completes "not checked, because", if there are no ``pairs``.
        lost, possible, simulators: as in ``Suspects``. ``lost`` also has the known losses.
    """

    pairs: Sequence[Pair] = ()
    differences: Sequence[Difference] = ()
    noisy_at: float = math.inf
    chance: Chance = Chance()
    why_not: str = ""
    lost: tuple[str, ...] = ()
    possible: tuple[str, ...] = ()
    simulators: tuple[str, ...] = ()

    @property
    def differs_at(self) -> int | None:
        """The first step that proves the resume wrong, unless another rank explains it; None if there is none."""
        return next((each.step for each in self.differences if is_proof(each, self.noisy_at, self.chance)), None)


def compare(
    first: Mapping[int, StepRecord],
    again: Mapping[int, StepRecord],
    resumed_from: int,
    known: Circumstances = Circumstances(),  # noqa: B008 - it is immutable
) -> Finding:
    """Compares the steps that both passes have recorded. Their other records show what is usual in this run."""
    pairs = [(first[step], again[step]) for step in sorted(first.keys() & again.keys()) if step >= resumed_from]
    judge = StepJudge(first, resumed_from, known)
    differences = [each for before, now in pairs for each in judge.differences(before, now)]
    chance = first_chance(first, again, resumed_from, known)
    return Finding(pairs, differences, judge.noisy_at, chance, simulators=known.simulators)


def with_known_loss(finding: Finding, resumed_from: int) -> Finding:
    """Returns the finding of a rank that has lost something without which the training must differ."""
    loss = Difference(resumed_from, KNOWN_LOSS, Subject.STATE, Proof.ALWAYS)
    return finding._replace(differences=[loss, *finding.differences])


def verdict_of(
    findings: Mapping[int, Finding], ranks: int, resumed_from: int, source: str, edits: Sequence[str] = ()
) -> ResumeVerdict:
    """Combines the findings, which are keyed by rank.

    ``ranks`` is the world size, and ``edits`` names what the user has changed since the state was saved.
    """
    checked = {rank: finding for rank, finding in findings.items() if finding.pairs}
    compared = {before.step for each in checked.values() for before, _ in each.pairs if before.is_of_step}
    simulators = tuple(dict.fromkeys(name for each in findings.values() for name in each.simulators))
    named = dict.fromkeys(name for each in findings.values() for name in each.lost)
    lost = tuple(name for name in named if not any(_is_within(name, each) for each in simulators))
    possible = tuple(dict.fromkeys(name for each in findings.values() for name in each.possible if name not in lost))
    rank, proofs = first_proofs(findings) or (min(checked or findings), [])
    differs_at = proofs[0].step if proofs else -1
    # An update shows only in the next loss, or in a whole record.
    has_whole_step = any(before.is_whole and now.is_whole for each in checked.values() for before, now in each.pairs)
    has_update = has_whole_step or bool(compared - {resumed_from})
    if proofs:
        outcome = DIFFERS
        where = f", on rank {rank}" if ranks > 1 else ""
        text = f"the resumed run differs from step {differs_at} on{where}: {_described(proofs)}"
    elif checked:
        outcome, agreement = _without_proof(list(findings.values()), is_incomplete=bool(lost))
        steps = "1 repeated step" if len(compared) == 1 else f"{len(compared)} repeated steps"
        where = f" on {len(checked)} of {ranks} ranks" if len(checked) < ranks else ""
        text = f"checked {steps}{where}: {agreement}"
        if compared and not has_update and outcome in (IDENTICAL, CLOSE):
            text += ", up to its update"
    else:
        outcome = NOT_CHECKED
        text = f"not checked, because {findings[rank].why_not}"
    text = ". ".join([text, *_remarks(outcome, lost, possible, simulators), *_causes(proofs, lost, possible, edits)])
    if edits and not (proofs or has_update):
        text += f". No update was compared after the change of {some(edits, ', ')}"
    before, again = (tuple(filter(None, (loss_of(pair[side]) for pair in findings[rank].pairs))) for side in range(2))
    count = len(compared)
    return ResumeVerdict(resumed_from, outcome, text, source, count, differs_at, rank, lost, possible, before, again)


def shown_determinism(findings: Mapping[int, Finding], resumed_from: int) -> bool | None:
    """Returns whether the ranks' findings show that the run repeats each bit; None if they show neither.

    What the resume has not restored plays no part if the steps are identical nevertheless.
    """
    complete = {rank: finding._replace(lost=()) for rank, finding in findings.items()}
    verdict = verdict_of(complete, len(findings), resumed_from, "")
    if verdict.outcome == IDENTICAL and verdict.compared >= EQUAL_STEPS:
        return True
    return False if verdict.outcome in (CLOSE, EQUIVALENT) else None


def _is_within(name: str, variable: str) -> bool:
    return name == variable or name.startswith((f"{variable}.", f"{variable}["))


def first_proofs(findings: Mapping[int, Finding]) -> tuple[int, list[Difference]] | None:
    """Returns the rank that first proves the resume wrong, and its proofs in that step."""
    noisy_at = min(each.noisy_at for each in findings.values())
    chance = min(each.chance for each in findings.values())
    proofs = [
        (rank, each)
        for rank, finding in findings.items()
        for each in finding.differences
        if is_proof(each, noisy_at, chance)
    ]
    if not proofs:
        return None
    # One rank's gradients reach all ranks' updates, so anything else points better to the cause.
    rank, first = min(proofs, key=lambda entry: (entry[1].step, entry[1].subject in _SHARED, entry[0]))
    return rank, [each for own, each in proofs if (own, each.step) == (rank, first.step)]


def _described(differences: Sequence[Difference]) -> str:
    texts = dict.fromkeys(each.text for each in differences)
    return KNOWN_LOSS if KNOWN_LOSS in texts else "; ".join(texts)


def _remarks(outcome: str, lost: Sequence[str], possible: Sequence[str], simulators: Sequence[str]) -> Iterator[str]:
    """Yields the sentences that follow the result of the comparison."""
    if lost:
        yield f"Not restored: {some(lost, ', ')}"
    if simulators and outcome not in (EQUIVALENT, DIFFERS):
        yield f"The simulator in {some(simulators, ', ')} begins new episodes"
    # Only identical losses clear the suspects: a normalization can shrink the effect of lost state to that of noise.
    if possible and outcome != IDENTICAL:
        yield f"Snapshots may not cover: {some(possible, ', ')}"


def _causes(
    proofs: Sequence[Difference], lost: Sequence[str], possible: Sequence[str], edits: Sequence[str]
) -> Iterator[str]:
    """Yields a sentence on the likely cause of a difference. It is a guess only if nothing is known."""
    if proofs and edits:
        yield f"Changed since the state was saved: {some(edits, ', ')}"
    elif proofs and not lost:
        if any(each.text in (OTHER_WEIGHTS, OTHER_OPTIMIZER) for each in proofs):
            yield "Code that runs after the restore may have changed it"
        elif not possible:
            yield UNSEEN_STATE


def _without_proof(findings: Sequence[Finding], *, is_incomplete: bool) -> tuple[str, str]:
    """Returns the outcome for steps that prove no difference, and a text that claims only what was compared."""
    chance = min(each.chance for each in findings)
    # A loss that only noise explains is no news.
    notable = [
        each
        for finding in findings
        for each in finding.differences
        if each.step >= chance.step or each.subject in (Subject.DRAW, Subject.STATE)
    ]
    if not notable:
        pairs = [pair for each in findings for pair in each.pairs]
        outcome, text = _agreement(pairs)
        if is_incomplete:
            return INCOMPLETE, "no difference so far" if outcome == IDENTICAL else text
        return outcome, text
    first = min(notable, key=lambda each: (each.step, each.subject is not Subject.STATE))
    is_of_state = first.subject is Subject.STATE
    noise = "noise" if is_of_state else "sampling from a noisy model"
    cause = chance.cause if first.step >= chance.step else first.cause or noise
    text = f"{cause} can explain the first difference, in step {first.step} ({first.text})"
    if is_incomplete:
        return INCOMPLETE, text
    return (CLOSE, text) if is_of_state else (EQUIVALENT, f"equivalent, because {text}")


def _agreement(pairs: Sequence[Pair]) -> tuple[str, str]:
    """Returns the outcome and the text for steps that differ at most in their losses and gradients."""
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
        before.digests.get(DATA, -1) == now.digests.get(DATA) or bool(before.batches.keys() & now.batches.keys())
        for before, now in pairs
        if before.is_of_step
    ]
    return 2 * sum(have_data) >= len(have_data)


def loss_of(record: StepRecord) -> StepLoss | None:
    """Returns a record's first loss for a report, or None if it has no finite one."""
    return StepLoss(record.step, record.losses[0]) if record.losses and math.isfinite(record.losses[0]) else None
