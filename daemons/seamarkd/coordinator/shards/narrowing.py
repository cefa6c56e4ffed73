"""Narrows a bad batch down to its bad samples, so that the others keep their results (docs/data/shards.md).

Pure. Where ``retry.py`` would quarantine a batch, its samples are run one at a time instead, and each is judged like a
batch. Halving the batch would need fewer calls, but more failures, and a failure may cost the start of a process.
"""

from __future__ import annotations

from msgspec.structs import replace

from seamarkd.coordinator.shards.retry import (
    MAX_FAILED_BATCHES,
    Budgets,
    Decision,
    FailedBatch,
    Failure,
    GiveUp,
    Quarantine,
    Retry,
    because,
    give_up,
    name_of,
    refilled,
)

MAX_IN_A_ROW = 3
"""Bad samples or batches in a row. If the next one fails too, the cause is probably not in single samples."""


def narrow(failure: Failure, decision: Decision, now: float) -> Decision:
    """Returns the decision that replaces ``decision``, which is that of ``retry.decide`` on this failure."""
    start, stop = failure.samples
    for first, end in decision.budgets.narrowed:
        if first < stop and start < end:
            return _judge_sample(failure, decision, end)
    if isinstance(decision.action, Quarantine) and failure.batch is not None and stop - start > 1:
        return _split(failure, decision.budgets, now)
    return decision


def _split(failure: Failure, budgets: Budgets, now: float) -> Decision:
    """Has the samples of a bad batch run one at a time, unless no sample of the batches before it was good."""
    start, stop = failure.samples
    gap = _start_of_gap(start, budgets)
    bad_batches = sum(gap <= first < start for first, _ in budgets.narrowed)
    # In data that is sorted by size, any number of batches in a row may be too large.
    if bad_batches >= MAX_IN_A_ROW and failure.verdict.suspicion != "after retries":
        return give_up(f"{name_of(failure)} fails, as did each sample of the {bad_batches} before it", failure, budgets)
    budgets = replace(
        refilled(budgets),
        tried=tuple(batch for batch in budgets.tried if not batch.matches(failure)),
        narrowed=(*budgets.narrowed, failure.samples),
    )
    reason = f"{name_of(failure)} keeps failing: its {stop - start} samples are retried one at a time"
    return Decision(Retry(now, "", because(reason, failure)), budgets)


def _judge_sample(failure: Failure, decision: Decision, end: int) -> Decision:
    """Decides on a sample of a narrowed batch, which ends at the position ``end``."""
    budgets = decision.budgets
    if isinstance(decision.action, Quarantine):
        return Decision(decision.action, refilled(budgets))
    verdict = failure.verdict
    may_be_bad = verdict.suspicion == "at once" or verdict.kind in ("poison_input", "oom")
    was_run_again = any(batch.quarantined and batch.matches(failure) for batch in budgets.tried)
    if not may_be_bad or was_run_again or len(budgets.tried) >= MAX_FAILED_BATCHES:
        return decision
    start, stop = failure.samples
    # Each further sample would cost two restarts, and some scripts can't run a single sample at all.
    if not failure.is_caught and start - _start_of_gap(start, budgets) >= MAX_IN_A_ROW:
        reason = f"the rest of {name_of(failure)} is quarantined, because its samples fail one after the other"
        return _quarantine(failure, budgets, (start, end), reason)
    if isinstance(decision.action, GiveUp):
        reason = f"a sample of {name_of(failure)} has no retries left, and is quarantined"
        return _quarantine(failure, budgets, (start, stop), reason)
    return decision


def _quarantine(failure: Failure, budgets: Budgets, samples: tuple[int, int], reason: str) -> Decision:
    others = tuple(batch for batch in budgets.tried if not batch.matches(failure))
    bad = FailedBatch(failure.batch, (), quarantined=True, samples=samples, processes=(failure.process,))
    action = Quarantine(failure.batch, because(reason, failure), samples)
    return Decision(action, replace(refilled(budgets), tried=(*others, bad)))


def _start_of_gap(position: int, budgets: Budgets) -> int:
    """The first of the quarantined samples directly before ``position``; ``position`` if there are none."""
    for start, stop in sorted((batch.samples for batch in budgets.tried if batch.quarantined), reverse=True):
        if start < position <= stop:
            position = start
    return position
