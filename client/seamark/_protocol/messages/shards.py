"""The data sets of a job: requests of consumers and operators, and the coordinator's answers."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from seamark._protocol.messages.base import Count, Fraction, Message, Moment, Name, Part, Short, Text


class Dataset(Part, frozen=True):
    """A data set of a job: ``size`` samples, cut into shards, and read ``epochs`` times.

    With ``shuffle_seed`` -1 the samples stay in their order. Shards are numbered through all epochs.
    """

    name: Name
    size: Count
    shard_size: Annotated[int, Meta(ge=1, le=2**53)]
    shuffle_seed: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1
    epochs: Annotated[int, Meta(ge=1, le=1_000_000)] = 1

    @property
    def per_epoch(self) -> int:
        """Number of shards in one epoch."""
        return -(-self.size // self.shard_size)

    @property
    def total(self) -> int:
        """Number of shards in all epochs."""
        return self.per_epoch * self.epochs

    def places(self, shard: int) -> tuple[int, int]:
        """Returns the half-open range of a shard's positions in the sample order of its epoch."""
        start = shard % self.per_epoch * self.shard_size
        return start, min(self.size, start + self.shard_size)


class LeftOut(Part, frozen=True):
    """A half-open range of quarantined samples, relative to the start of the shard.

    ``batch`` is the index of the batch that contained the samples, which depends on the batch size.
    """

    batch: Count
    start: Count
    stop: Count


class Narrowed(Part, frozen=True):
    """The half-open range of a batch that keeps failing, relative to the start of the shard."""

    start: Count
    stop: Count


class ShardLease(Part, frozen=True):
    """The right of one worker process to work on one shard; its id is never used again.

    ``progress`` batches are done and durable from earlier leases, and those in ``skip`` are quarantined. ``samples``:
    how many samples of the shard are done, which may end within a batch; 0 if only batches are known. ``resumed_from``:
    the lease under which that was checkpointed. ``left_out``: the samples of the batches in ``skip``, if known.
    ``narrowed``: the samples that are run one at a time.
    """

    dataset: Name
    shard: Count
    lease_id: Count
    attempt: Count
    progress: Count = 0
    skip: list[int] = []
    batch_size_scale: Fraction = 1.0
    samples: Count = 0
    resumed_from: Count = 0
    left_out: list[LeftOut] = []
    narrowed: list[Narrowed] = []


class ShardRequest(Message, frozen=True):
    """Base of a consumer's requests to the coordinator, which travel through its agent.

    A consumer is an iterator over a data set in a worker process. Its id ``consumer`` is the worker's incarnation,
    ``#`` and the iterator's name in that process. ``request`` rises with every request; a repeated number gets the same
    answer.
    """

    request: Count
    job: Name
    member: Name
    consumer: Name
    dataset: Name

    @property
    def incarnation(self) -> str:
        """The incarnation of the worker process."""
        return self.consumer.partition("#")[0]


class OpenShards(ShardRequest, frozen=True):
    """A consumer opens a data set. The first request of a job creates the data set, and all others must describe it
    alike.

    ``afresh``: which earlier leases of the data set are given back first, because their work is lost: those of this
    consumer, or of all consumers in its process. ``inputs``: identifies the inputs of the data set; empty if nothing
    does.
    """

    type_id = 80
    direction = "worker -> agent -> coordinator"
    answer = "ShardAnswer"
    spec: Dataset
    afresh: Literal["", "consumer", "process"] = ""
    inputs: Short = ""


class LeaseShard(ShardRequest, frozen=True):
    """A consumer asks for a shard; if it holds one already, it gets that again.

    To read ahead, a consumer names its latest lease in ``after``, and gets another one in addition. ``most``: the
    maximum number of leases that may come at once, if they are ready.
    """

    type_id = 81
    direction = "worker -> agent -> coordinator"
    answer = "ShardAnswer"
    after: Count = 0
    most: Count = 1


class CompletedShard(Part, frozen=True):
    """A shard that is done, its lease, and the digest of its result."""

    shard: Count
    lease_id: Count
    digest: Short = ""


class CompleteShard(ShardRequest, frozen=True):
    """A consumer has finished a shard. With ``more`` the answer brings the next one, if one is ready.

    ``digest``: of the result. ``most``: as in ``LeaseShard``. ``others`` are done as well, and recorded
    in the same transaction.
    """

    type_id = 82
    direction = "worker -> agent -> coordinator"
    answer = "ShardAnswer"
    shard: Count
    lease_id: Count
    digest: Short = ""
    more: bool = False
    most: Count = 1
    others: list[CompletedShard] = []


class CheckpointShard(ShardRequest, frozen=True):
    """A consumer has finished ``progress`` batches of a shard, and they are durable: the next lease begins after them.

    ``samples``: number of samples that are done, which may end within a batch; 0 if only batches are known.
    """

    type_id = 83
    direction = "worker -> agent -> coordinator"
    answer = "ShardAnswer"
    shard: Count
    lease_id: Count
    progress: Count
    samples: Count = 0


class FailShard(ShardRequest, frozen=True):
    """A consumer could not finish a shard.

    ``kind``: the kind of failure, if the worker knows it; ``batch``: the batch that failed, or -1. ``start``, ``stop``:
    its sample range in the shard; ``stop`` 0: not known.
    """

    type_id = 84
    direction = "worker -> agent -> coordinator"
    answer = "ShardAnswer"
    shard: Count
    lease_id: Count
    kind: Short = ""
    batch: Annotated[int, Meta(ge=-1, le=2**53)] = -1
    text: Text = ""
    start: Count = 0
    stop: Count = 0


class ReleaseShard(ShardRequest, frozen=True):
    """A consumer gives a shard back without a failure."""

    type_id = 85
    direction = "worker -> agent -> coordinator"
    answer = "ShardAnswer"
    shard: Count
    lease_id: Count


class ReportFailure(Message, frozen=True):
    """A worker tells the coordinator about its own failure, which is about to end the worker or its iteration.

    ``lease_id``: the shard that it worked on, 0 if unknown; its other leases were read ahead, and have not failed.
    ``start``, ``stop``: as in ``FailShard``. If the worker can't send this message, its agent does.
    """

    type_id = 86
    direction = "worker -> agent -> coordinator"
    job: Name
    member: Name
    incarnation: Name
    kind: Short
    batch: Annotated[int, Meta(ge=-1, le=2**53)] = -1
    text: Text = ""
    lease_id: Count = 0
    start: Count = 0
    stop: Count = 0


class ShardAnswer(Message, frozen=True):
    """The coordinator answers a request of a consumer, when the result is durable.

    ``kind``: opened; leased (``lease``); recorded; stale (the lease has ended, and its work does not count); wait (all
    shards are leased: the consumer gets a lease as soon as one is free); done (no shard is left); drain (the node is
    drained: no more leases); refused (``reason`` says why). ``further``: more leases, if ``most`` allows them.
    ``ended``: the leases of a ``CompleteShard`` and of its ``others`` that had ended.
    """

    type_id = 87
    direction = "coordinator -> agent -> worker"
    request: Count
    job: Name
    consumer: Name
    kind: Literal["opened", "leased", "recorded", "stale", "wait", "done", "drain", "refused"]
    lease: ShardLease | None = None
    reason: Text = ""
    further: list[ShardLease] = []
    ended: list[Count] = []


class ShardsRequest(Message, frozen=True):
    """An operator or consumer asks the coordinator for the states of shards: ``limit`` of them, from ``first`` on.

    Shards that were never leased are left out.
    """

    type_id = 88
    direction = "operator -> coordinator; worker -> agent -> coordinator"
    answer = "ShardsPage | Refused"
    request: Count
    job: Name
    dataset: Name
    first: Count = 0
    limit: Annotated[int, Meta(ge=1, le=5_000)] = 5_000
    consumer: Short = ""
    """The consumer that asks; empty for an operator."""


class ShardEntry(Part, frozen=True):
    """The record of a shard. If it is DONE, ``lease_id`` is the lease that finished it, and ``digest`` is of its
    result.
    """

    shard: Count
    state: Literal["PENDING", "LEASED", "DONE", "QUARANTINED", "FAILED"]
    lease_id: Count
    member: Short
    node: Short
    progress: Count
    skip: list[int]
    digest: Short


class ShardsPage(Message, frozen=True):
    """The coordinator answers with records of shards by number. The next page begins at ``following``; -1: no more."""

    type_id = 89
    direction = "coordinator -> operator | agent -> worker"
    request: Count
    job: Name
    consumer: Short
    spec: Dataset
    entries: list[ShardEntry]
    following: Annotated[int, Meta(ge=-1)]


class DatasetsRequest(Message, frozen=True):
    """An operator asks the coordinator for the data sets of a job, running or ended."""

    type_id = 96
    direction = "operator -> coordinator"
    answer = "Datasets | Refused"
    request: Count
    job: Name


class Datasets(Message, frozen=True):
    """The coordinator answers with the data sets of a job, in the order in which they were opened."""

    type_id = 97
    direction = "coordinator -> operator"
    request: Count
    job: Name
    datasets: list[Dataset]


class DecisionsRequest(Message, frozen=True):
    """An operator asks what the coordinator decided about failures of shards. ``shard`` -1: of all shards."""

    type_id = 90
    direction = "operator -> coordinator"
    answer = "Decisions | Refused"
    request: Count
    job: Name
    dataset: Short = ""
    shard: Annotated[int, Meta(ge=-1)] = -1


class ShardDecision(Part, frozen=True):
    """What the coordinator decided about a shard after a failure, and why."""

    number: Count
    dataset: Name
    shard: Count
    lease_id: Count
    member: Short
    node: Short
    batch: Annotated[int, Meta(ge=-1)]
    at: Moment
    """The time of the decision on the coordinator's monotonic clock."""
    kind: Short
    """The kind of failure."""
    evidence: Text
    confidence: Fraction
    action: Short
    reason: Text
    unix: float = -1.0
    """The Unix time of the decision, or a negative value if it is not known."""


class Decisions(Message, frozen=True):
    """The coordinator answers with its decisions, oldest first; ``now`` is of the same clock as their times."""

    type_id = 91
    direction = "coordinator -> operator"
    request: Count
    job: Name
    now: Moment
    decisions: list[ShardDecision]


class DatasetStatus(Part, frozen=True):
    """The progress of a data set."""

    name: Name
    total: Count
    done: Count
    leased: Count
    quarantined: Count
    failed: Count
    skipped: Count
    """The number of quarantined batches that were skipped while the rest of their shards continued."""
