"""What the database stores about the shards of a job."""

from __future__ import annotations

from msgspec import Struct

from seamark.protocol.messages import Dataset, ShardAnswer, ShardDecision
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState

REPLACE_SHARD = """
ON CONFLICT (dataset, shard) DO UPDATE SET
    state = excluded.state, lease_id = excluded.lease_id, consumer = excluded.consumer, member = excluded.member,
    node = excluded.node, digest = excluded.digest, account = excluded.account
WHERE shards.state < 2 AND excluded.lease_id >= shards.lease_id
    OR (shards.state, shards.lease_id, shards.member, shards.node, shards.digest, shards.account)
    = (excluded.state, excluded.lease_id, excluded.member, excluded.node, excluded.digest, excluded.account)
"""
"""The end of an INSERT. It changes no final state, and lets no older lease replace a newer one. The same row may be
written twice, because a coordinator repeats a commit without an answer."""


class SavedAnswer(Struct, frozen=True):
    """A consumer's last request number and the answer to it."""

    consumer: str
    request: int
    answer: ShardAnswer


class SavedDataset(Struct, frozen=True):
    """A data set with its shards; see ``Ledger.restore``."""

    number: int
    spec: Dataset
    done: list[tuple[int, int]]
    rows: list[ShardRow]


class SavedShards(Struct, frozen=True):
    """All that is stored about the shards of a job."""

    datasets: list[SavedDataset]
    answers: list[SavedAnswer]
    decisions: list[ShardDecision]


class ShardChanges(Struct):
    """Changes that have to be in the database before the answers are sent."""

    job: str
    datasets: dict[int, Dataset] = {}
    rows: dict[tuple[int, int], ShardRow] = {}
    """By data set and shard."""
    answers: dict[str, SavedAnswer | None] = {}
    """By consumer; None deletes its answer."""
    decisions: dict[int, ShardDecision] = {}
    dropped: list[int] = []
    """Numbers of the data sets to delete."""

    def followed_by(self, later: ShardChanges) -> ShardChanges:
        """These changes and later ones together."""
        return ShardChanges(
            job=self.job,
            datasets=self.datasets | later.datasets,
            rows=self.rows | later.rows,
            answers=self.answers | later.answers,
            decisions=self.decisions | later.decisions,
            dropped=self.dropped + later.dropped,
        )


def shard_values(dataset: int, row: ShardRow) -> tuple[int, int, int, int, str, str, str, str, bytes]:
    """The columns of the table ``shards``."""
    # The consumer is needed only as long as the shard is leased.
    consumer = row.consumer if row.state == ShardState.LEASED else ""
    return (dataset, row.shard, row.state, row.lease_id, consumer, row.member, row.node, row.digest, row.account)
