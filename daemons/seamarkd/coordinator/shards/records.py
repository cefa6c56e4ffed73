"""What the database stores about the shards of a job."""

from __future__ import annotations

from msgspec import Struct

from seamark._protocol.messages import Dataset, ShardAnswer, ShardDecision
from seamarkd.coordinator.shards.ledger import ShardRow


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
    """The changed rows, keyed by data set number and shard."""
    answers: dict[str, SavedAnswer | None] = {}
    """The changed last answers, keyed by consumer. None deletes a consumer's answer."""
    decisions: dict[int, ShardDecision] = {}
    dropped: list[int] = []
    """Numbers of the data sets to delete."""

    def followed_by(self, later: ShardChanges) -> ShardChanges:
        """Returns these shard changes merged with ``later``, which takes precedence."""
        return ShardChanges(
            job=self.job,
            datasets=self.datasets | later.datasets,
            rows=self.rows | later.rows,
            answers=self.answers | later.answers,
            decisions=self.decisions | later.decisions,
            dropped=self.dropped + later.dropped,
        )
