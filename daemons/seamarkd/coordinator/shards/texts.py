"""Sentences for users about data sets: refusals, what a consumer waits for, and the summary at the end of a job."""

from __future__ import annotations

from collections.abc import Collection

from seamark._base.shortening import listed
from seamark._protocol.messages import Dataset
from seamarkd.common.counts import counted
from seamarkd.coordinator.shards.ledger import MAX_HELD, Holder, Ledger, ShardState

MAX_SHARDS = 20_000_000
"""Maximum number of shards per data set. The coordinator needs nine bytes of memory for each."""
MAX_DATASETS = 1_000
"""Maximum number of data sets per job."""
SHARDS_NAMED = 10
"""Maximum number of shards listed in a message."""
DATASETS_NAMED = 5
"""Maximum number of complete data sets listed in a message."""


def refusal(spec: Dataset, name: str, known: Dataset | None, datasets: int) -> str:
    """Returns why a data set can't be opened; empty if it can.

    ``known`` is its existing description, if any, and ``datasets`` is the number of data sets that the job has.
    """
    if spec.name != name:
        return f"the request names data set {name} and describes {spec.name}"
    if known is not None and known != spec:
        return f"data set {name} is {_describe(known)} in this job already, and this rank asks for {_describe(spec)}"
    if known is None and datasets >= MAX_DATASETS:
        return f"this job has {MAX_DATASETS} data sets, which is the maximum: use fewer, with more epochs"
    if spec.total > MAX_SHARDS:
        return f"{spec.total} shards are more than {MAX_SHARDS}: choose a larger shard_size"
    return ""


def _describe(spec: Dataset) -> str:
    shuffled = f", shuffle_seed {spec.shuffle_seed}" if spec.shuffle_seed >= 0 else ""
    return f"size {spec.size}, shard_size {spec.shard_size}, epochs {spec.epochs}{shuffled}"


def why_wait(ledger: Ledger, holder: Holder, now: float) -> str:
    """Why a consumer gets no shard now."""
    if len(ledger.held_by(holder.consumer)) >= MAX_HELD:
        return f"{MAX_HELD} shards that this consumer has leased are not done, and no more are given: complete some"
    leased, waiting = ledger.count(ShardState.LEASED), ledger.count(ShardState.PENDING)
    due = ledger.due()
    text = f"all shards are taken: {leased} in flight, {waiting} to be done again"
    return f"{text}, the first in {max(0.0, due - now):.1f} s" if due is not None else text


def summaries(ledgers: Collection[Ledger]) -> str:
    """The result of a job's data sets. If many of them have nothing left out, these are only counted."""
    others = [ledger for ledger in ledgers if not ledger.complete or any(ledger.skipped())]
    whole = len(ledgers) - len(others)
    if whole <= DATASETS_NAMED:
        return "; ".join(map(summary, ledgers))
    return "; ".join([f"{whole} data sets done", *map(summary, others)])


def summary(ledger: Ledger) -> str:
    """How many shards are done, and which are not."""
    total, done = ledger.spec.total, ledger.count(ShardState.DONE)
    which = "all" if done == total != 1 else f"{done} of"
    text = f"data set {ledger.spec.name}: {which} {counted(total, 'shard')} done"
    for state, what in ((ShardState.QUARANTINED, "quarantined"), (ShardState.FAILED, "failed")):
        if ledger.count(state):
            text += f", {ledger.count(state)} {what} ({listed(ledger.in_state(state), SHARDS_NAMED)})"
    left = ledger.count(ShardState.PENDING) + ledger.count(ShardState.LEASED)
    text += f", {left} not finished" if left else ""
    skipped = [f"shard {shard} batch {batch}{_samples(ledger, shard, batch)}" for shard, batch in ledger.skipped()]
    return f"{text}, left out: {listed(skipped, SHARDS_NAMED)}" if skipped else text


def _samples(ledger: Ledger, shard: int, batch: int) -> str:
    """The numbers of a batch's samples that are left out; empty if they are not known."""
    spans = ledger.samples_left_out(shard, batch)
    if not spans:
        return ""
    if ledger.spec.shuffle_seed < 0:
        return f" (samples {listed(f'{start}-{stop - 1}' if stop - start > 1 else start for start, stop in spans)})"
    # Imported only when needed: numpy takes more memory than the rest of this daemon.
    from seamark._shards.shuffle import shuffled

    epoch = shard // ledger.spec.per_epoch
    numbers = [shuffled(*span, ledger.spec.size, ledger.spec.shuffle_seed, epoch).tolist() for span in spans]
    return f" (samples {listed(number for span in numbers for number in span)})"
