"""Sharded data processing: each shard is leased to one worker at a time and recorded as done exactly once.

    for shard in seamark.shards("inputs", size=1_000_000, shard_size=1_000):
        for batch in shard.batches(32):
            work(batch.indices)
            shard.checkpoint(batch)
        shard.complete()

The coordinator writes to disk which shards are done before it answers. A lease lasts as long as its process lives: it
needs no renewal, and a process that blocks for an hour keeps its shard. If the process dies, another one gets the shard
and continues after the last ``checkpoint``. Late reports of the first process are refused.

If each sample has a result to keep, ``seamark.batches`` is shorter. For a DataLoader use ``seamark.ShardDataset``.
"""

from __future__ import annotations

from seamark.sharded.failure_reports import report_exception, report_failure, watch_exceptions
from seamark.sharded.leases import HostLeaves, Shards, abandon
from seamark.sharded.opening import described, shards
from seamark.sharded.requests import Line, ShardError
from seamark.sharded.shard import Batch, Shard

__all__ = [
    "Batch",
    "HostLeaves",
    "Line",
    "Shard",
    "ShardError",
    "Shards",
    "abandon",
    "described",
    "report_exception",
    "report_failure",
    "shards",
    "watch_exceptions",
]


# In help(), tracebacks, and pickles that processes of different releases exchange.
for _public in (
    *(Batch, HostLeaves, Line, Shard, ShardError, Shards),
    *(abandon, described, report_exception, report_failure, shards, watch_exceptions),
):
    _public.__module__ = __name__
