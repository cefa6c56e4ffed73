"""Records of a job and its shards, as the coordinator stores them."""

from __future__ import annotations

from seamark._protocol.messages import Dataset, Incident, ShardDecision, StoreAddress
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import ShardChanges
from support.job_specs import job_spec


def record(state: str = "RUNNING") -> JobRecord:
    spec = job_spec(env={} if state in ENDED else {"A": "b"}, nproc_per_node=2)
    return JobRecord(spec, state, 0, 3, 3, 1, "", [], StoreAddress("h", 1, "i"), "h", 2, [])


def incident(number: int) -> Incident:
    return Incident(number, "ranks", 0, [], [], 1, 1.0, [], {}, {}, [])


def row(shard: int, state: ShardState, lease_id: int, *, account: bytes = b"") -> ShardRow:
    return ShardRow(
        shard, state, lease_id, f"i{lease_id}#d/0", "job/0", "n0", "digest" if state == ShardState.DONE else "", account
    )


def rows(*found: ShardRow) -> ShardChanges:
    return ShardChanges("job", {}, {(7, shard_row.shard): shard_row for shard_row in found}, {}, {})


DATASET = ShardChanges("job", {7: Dataset("d", 100, 10)}, {}, {}, {})


def decision(number: int, dataset: str) -> ShardDecision:
    return ShardDecision(number, dataset, 0, 5, "job/0", "n0", -1, 1.0, "transient", "", 1.0, "Retry", "")
