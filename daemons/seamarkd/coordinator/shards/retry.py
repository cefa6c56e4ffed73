"""Decides what happens to a shard after a failure: retry it, leave out a batch, or give it up (docs/data/shards.md).

Pure: ``decide`` maps a failure and the shard's budgets to an action and the new budgets. It returns the time of a retry
and does not wait. Each kind of failure has its own budget, so that fifty preemptions leave the other budgets untouched:

===========================  =============================  ===================  ==========================  ===========
kind                         budget                         delay                effect                      reset by
===========================  =============================  ===================  ==========================  ===========
spot_preemption              none                           none                 none                        nothing
hardware, a lost node        none: charged to the node      none                 not on this node again      nothing
poison_input                 attempts of the same batch     ``poison_delay``     the batch is quarantined    nothing
oom                          ``oom_retries``                back-off             half the batch size         checkpoint
transient, timeout, unknown  ``<kind>_retries``             back-off             none                        checkpoint
any of the last three rows   ``no_progress_cycles``                              the shard is given up       checkpoint
===========================  =============================  ===================  ==========================  ===========

A batch may also be the cause of a failure of another kind (``Verdict.suspicion``). It is quarantined after failures in
two processes. If it may have run out of memory, its quarantine resets the budgets as a checkpoint does.
``narrowing.py`` then limits a quarantine to the batch's bad samples.
"""

from __future__ import annotations

import random
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from seamark._runtime_config import RuntimeConfig
from seamarkd.coordinator.shards.classification import Verdict

MAX_FAILED_BATCHES = 1_000
"""Maximum number of failed batches per shard. If there are more, the cause is not bad data."""
MIN_PROCESSES = 2
"""Processes in which a batch has to fail before it counts as bad without a report of the worker."""
MAX_DOUBLINGS = 6
"""Cap on the exponent of the back-off. 2 to this power exceeds every allowed ``max_delay``."""

Charged = Literal["oom", "transient", "timeout", "unknown"]


class Failure(Struct, frozen=True, kw_only=True):
    """A failed attempt at a shard."""

    verdict: Verdict
    shard: str
    worker: str
    node: str
    process: str = ""
    """The id of the process. A batch has to fail in several, because the cause may be in the memory of one."""
    batch: int | None = None
    """The batch that was run; None if not known."""
    samples: tuple[int, int] = (0, 0)
    """Positions of the batch in the shard, the end exclusive; (0, 0) if only its number is known."""
    progressed: bool = False
    """There was a durable checkpoint since the shard's last failure or its first start."""
    is_caught: bool = False
    """The script has reported the failure with ``fail``, and continues without a restart."""


class FailedBatch(Struct, frozen=True):
    """A batch and the failures that it may have caused. ``batch`` None stands for the whole shard."""

    batch: int | None
    workers: tuple[str, ...]
    """The workers that reported poison_input, one entry for each attempt."""
    quarantined: bool = False
    samples: tuple[int, int] = (0, 0)
    """Positions at the last failure: a part of the batch if the batch size was halved."""
    processes: tuple[str, ...] = ()
    """Processes that failed in another way while they ran the batch."""
    nodes: tuple[str, ...] = ()
    """The nodes on which ``processes`` ran."""

    def matches(self, failure: Failure) -> bool:
        """Whether a failure is about this batch. With another batch size, the same number means other samples."""
        (start, stop), (first, end) = self.samples, failure.samples
        if not (stop and end):
            return self.batch == failure.batch
        if self.quarantined:
            # Other parts of a quarantined batch are separate batches.
            return start <= first and end <= stop
        return first < stop and start < end


class Budgets(Struct, frozen=True, kw_only=True):
    """The retries of one shard since its last checkpoint, and its failed batches."""

    oom: int = 0
    transient: int = 0
    timeout: int = 0
    unknown: int = 0
    fruitless: int = 0
    """Retries of all kinds in a row without a checkpoint."""
    tried: tuple[FailedBatch, ...] = ()
    """Failed batches. A checkpoint does not delete them."""
    batch_size_scale: float = 1.0
    """The fraction of the batch size that the shard runs with. It is never raised: the memory stays the same."""
    narrowed: tuple[tuple[int, int], ...] = ()
    """Positions of bad batches, whose samples are run one at a time. A checkpoint does not delete them."""


class Retry(Struct, frozen=True):
    """Lease the shard again, not before ``at``, and never again on ``exclude_node`` if that is set."""

    at: float
    exclude_node: str
    reason: str


class Quarantine(Struct, frozen=True):
    """The action that skips a batch and continues immediately, or quarantines the whole shard if ``batch`` is None."""

    batch: int | None
    reason: str
    samples: tuple[int, int] = (0, 0)
    """Positions of the batch in the shard; (0, 0) if only its number is known."""


class GiveUp(Struct, frozen=True):
    """The action that marks the shard as FAILED."""

    reason: str


Action = Retry | Quarantine | GiveUp


class Decision(Struct, frozen=True):
    """The action, and the new budgets. Both have to be stored together."""

    action: Action
    budgets: Budgets


def decide(failure: Failure, budgets: Budgets, config: RuntimeConfig, rng: random.Random, now: float) -> Decision:
    """Decides what happens to the shard after this failure. ``budgets`` are the shard's before it."""
    if failure.progressed:
        budgets = refilled(budgets)
    if failure.verdict.kind == "poison_input":
        return _poisoned(failure, budgets, config, now)
    if failure.verdict.suspicion != "none" and failure.batch is not None and failure.process:
        budgets = _add_suspicion(failure, budgets)
        # A single sample can't be run with a smaller batch size. A SIGKILL is still retried: a user may send it.
        needs_memory = failure.verdict.kind == "oom" and failure.samples[1] - failure.samples[0] == 1
        at_once = failure.verdict.suspicion == "at once" or needs_memory
        if at_once and (quarantine := _quarantine(failure, budgets, config)) is not None:
            return quarantine
    match failure.verdict.kind:
        case "spot_preemption":
            reason = "spot_preemption: retried at once, not charged"
            return Decision(Retry(now, "", because(reason, failure)), budgets)
        case "hardware":
            reason = f"hardware: retried at once, not on node {failure.node}, which it is charged to"
            return Decision(Retry(now, failure.node, because(reason, failure)), budgets)
        case "oom" | "transient" | "timeout" | "unknown" as kind:
            decision = _charged(kind, failure, budgets, config, rng, now)
            given_up = isinstance(decision.action, GiveUp) and failure.verdict.suspicion != "none"
            return (_quarantine(failure, budgets, config) if given_up else None) or decision


def _add_suspicion(failure: Failure, budgets: Budgets) -> Budgets:
    """Counts this failure against its batch, once for each process."""
    known = next((batch for batch in budgets.tried if batch.matches(failure)), FailedBatch(failure.batch, ()))
    others = tuple(batch for batch in budgets.tried if batch is not known)
    if failure.process in known.processes or known.quarantined or len(others) >= MAX_FAILED_BATCHES:
        return budgets
    updated = replace(
        known,
        batch=failure.batch,
        samples=failure.samples,
        processes=(*known.processes, failure.process),
        nodes=tuple(dict.fromkeys((*known.nodes, failure.node))),
    )
    return replace(budgets, tried=(*others, updated))


def _quarantine(failure: Failure, budgets: Budgets, config: RuntimeConfig) -> Decision | None:
    """Quarantines the batch if it has failed in enough processes; else None.

    If the node may be the cause, because processes crashed there before, the batch has to fail on another node too.
    """
    known = next((batch for batch in budgets.tried if batch.matches(failure)), None)
    needed = max(MIN_PROCESSES, config.poison_attempts)
    if known is None or known.quarantined or len(known.processes) < needed:
        return None
    if failure.verdict.kind == "hardware" and len(known.nodes) < MIN_PROCESSES:
        return None
    reason = f"{_suspect(failure, budgets)} failed in {len(known.processes)} processes, and is quarantined"
    tried = tuple(replace(batch, quarantined=True) if batch is known else batch for batch in budgets.tried)
    action = Quarantine(failure.batch, because(reason, failure), failure.samples)
    if failure.verdict.suspicion == "after retries":
        # The retries were spent on this batch. In data that is sorted by size, the next one needs its own.
        budgets = refilled(budgets)
    return Decision(action, replace(budgets, tried=tried))


def refilled(budgets: Budgets) -> Budgets:
    """Returns the budgets with all retries unspent."""
    return Budgets(tried=budgets.tried, batch_size_scale=budgets.batch_size_scale, narrowed=budgets.narrowed)


def name_of(failure: Failure) -> str:
    """Names the batch that has failed, or its shard if the batch is not known."""
    return f"shard {failure.shard}" if failure.batch is None else f"batch {failure.batch} of shard {failure.shard}"


def _suspect(failure: Failure, budgets: Budgets) -> str:
    """Names what has failed, which is a single sample if its batch was narrowed."""
    start, stop = failure.samples
    is_narrowed = any(first < stop and start < end for first, end in budgets.narrowed)
    return f"a sample of {name_of(failure)}" if is_narrowed else name_of(failure)


def _charged(
    kind: Charged, failure: Failure, budgets: Budgets, config: RuntimeConfig, rng: random.Random, now: float
) -> Decision:
    limit: int = getattr(config, f"{kind}_retries")
    spent: int = getattr(budgets, kind)
    if spent >= limit:
        return give_up(f"{kind} once more after {limit} of {limit} retries ({kind}_retries)", failure, budgets)
    if budgets.fruitless >= config.no_progress_cycles:
        return _no_progress(failure, budgets, config)
    number = spent + 1
    budgets = replace(budgets, fruitless=budgets.fruitless + 1, **{kind: number})
    change = ""
    if kind == "oom":
        scale = min(budgets.batch_size_scale, max(config.min_batch_size_scale, budgets.batch_size_scale / 2))
        change = f" with {scale:.3g} of the batch size"
        budgets = replace(budgets, batch_size_scale=scale)
    # Full jitter: shards that failed together are not retried together.
    delay = rng.uniform(0.0, min(2.0 ** min(number, MAX_DOUBLINGS), config.max_delay))
    reason = f"{kind} {number} of {limit}, retried in {delay:.1f} s{change}"
    return Decision(Retry(now + delay, "", because(reason, failure)), budgets)


def _poisoned(failure: Failure, budgets: Budgets, config: RuntimeConfig, now: float) -> Decision:
    name = _suspect(failure, budgets)
    before = next((batch for batch in budgets.tried if batch.matches(failure)), FailedBatch(failure.batch, ()))
    if before.quarantined:
        return give_up(f"poison_input: {name} is quarantined, but was run again", failure, budgets)
    others = tuple(batch for batch in budgets.tried if batch is not before)
    if len(others) >= MAX_FAILED_BATCHES:
        return give_up(f"poison_input: more than {MAX_FAILED_BATCHES} batches of this shard failed", failure, budgets)
    workers = (*before.workers, failure.worker)
    bad = len(workers) >= config.poison_attempts
    known = replace(before, batch=failure.batch, workers=workers, quarantined=bad, samples=failure.samples)
    tried = (*others, known)
    reason = f"poison_input: attempt {len(workers)} of {config.poison_attempts} at {name}"
    if bad:
        on = " and ".join(dict.fromkeys(workers))
        why = because(f"{reason}, quarantined after it failed on {on}", failure)
        action = Quarantine(failure.batch, why, failure.samples)
        return Decision(action, replace(budgets, tried=tried))
    if budgets.fruitless >= config.no_progress_cycles:
        return _no_progress(failure, budgets, config)
    budgets = replace(budgets, tried=tried, fruitless=budgets.fruitless + 1)
    delay = min(config.poison_delay, config.max_delay)
    reason = because(f"{reason}, retried in {delay:.1f} s", failure)
    return Decision(Retry(now + delay, "", reason), budgets)


def _no_progress(failure: Failure, budgets: Budgets, config: RuntimeConfig) -> Decision:
    cycles = f"{config.no_progress_cycles} retries in a row made no new checkpoint (no_progress_cycles)"
    return give_up(f"{failure.verdict.kind} again after {cycles}", failure, budgets)


def give_up(reason: str, failure: Failure, budgets: Budgets) -> Decision:
    """Returns the decision that marks the shard as FAILED."""
    return Decision(GiveUp(because(f"shard {failure.shard} given up: {reason}", failure)), budgets)


def because(reason: str, failure: Failure) -> str:
    """Adds the failure's evidence to the reason for a decision."""
    return f"{reason}; {failure.verdict.evidence}"
