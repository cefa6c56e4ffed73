"""The shards of one job: answers consumers that ask for shards, complete them or fail.

Each data set has a ledger (``ledger.py``). A consumer that finds no shard ready waits, and gets one as soon as one is
ready; the lowest rank is served first. Each consumer numbers its requests, and its last answer is kept: a repeated
request, even to a restarted coordinator, is carried out once and gets the same answer. Pure: the caller stores
``take_changes()`` in the database before it sends the answers.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import (
    CheckpointShard,
    CompletedShard,
    CompleteShard,
    Dataset,
    DatasetStatus,
    FailShard,
    LeaseShard,
    Narrowed,
    OpenShards,
    ReleaseShard,
    ReportFailure,
    ShardAnswer,
    ShardDecision,
    ShardLease,
    ShardRequest,
)
from seamark._runtime_config import RuntimeConfig
from seamarkd.common.failure_patterns import DEFAULT_PATTERNS, Pattern
from seamarkd.coordinator.shards import texts
from seamarkd.coordinator.shards.classification import Evidence
from seamarkd.coordinator.shards.failures import ShardFailures
from seamarkd.coordinator.shards.ledger import Holder, Lease, Ledger, ShardState
from seamarkd.coordinator.shards.records import SavedAnswer, SavedDataset, SavedShards, ShardChanges
from seamarkd.coordinator.shards.resume import PreviousDatasets

DECISION_HISTORY = 10_000
HOST_DRAINS = "this node drains"


class Answer(Struct, frozen=True):
    """An answer, and the node of the consumer that gets it."""

    node: str
    message: ShardAnswer


class WaitingConsumer(Struct, frozen=True):
    """A consumer that found no shard ready."""

    request: LeaseShard
    holder: Holder


class JobShards:
    """All data sets of a job.

    Args:
        job: its name.
        config: its operational parameters.
        numbers: gives ids of leases, data sets and decisions.
        rng: draws the jitter of back-offs.
        nodes: returns the nodes that have workers of the job.
        patterns: match the text of failures.
        unix_offset: returns the offset that converts the ``now`` arguments to Unix time.
    """

    def __init__(
        self,
        job: str,
        config: RuntimeConfig,
        numbers: Callable[[], int],
        rng: random.Random,
        nodes: Callable[[], frozenset[str]],
        patterns: Sequence[Pattern] = DEFAULT_PATTERNS,
        unix_offset: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._job = job
        self._config = config
        self._numbers = numbers
        self._nodes = nodes
        self._unix_offset = unix_offset
        self._failures = ShardFailures(config, numbers, rng, nodes, patterns)
        self._ledgers: dict[str, Ledger] = {}
        self.previous = PreviousDatasets()
        self._waiting: dict[str, WaitingConsumer] = {}
        self._answers: dict[str, SavedAnswer] = {}
        self._unconfirmed: set[str] = set()
        """Incarnations with a lease from before this coordinator's start that have not been heard from since."""
        self.decisions: deque[ShardDecision] = deque(maxlen=DECISION_HISTORY)
        self._changes = ShardChanges(job)
        self.paused = False
        """No shard may be leased now."""
        self.progress_count = 0
        """Rises with each completed shard and each new batch."""
        self.any_leased = False
        """A rank has leased a shard in this run."""
        self._ticked_at = -1.0

    # --- state -----------------------------------------------------------------------------------------------

    def status(self) -> list[DatasetStatus]:
        """The progress of each data set."""
        return [ledger.status() for ledger in self._ledgers.values()]

    @property
    def complete(self) -> bool:
        """Whether every shard of every data set is DONE."""
        return all(ledger.complete for ledger in self._ledgers.values())

    @property
    def finished(self) -> bool:
        """Whether there is a data set, and every shard is in a final state."""
        return bool(self._ledgers) and all(ledger.finished for ledger in self._ledgers.values())

    def summary(self) -> str:
        """The result of all data sets, for the user; empty if there are none."""
        return texts.summaries(self._ledgers.values())

    def take_changes(self) -> ShardChanges | None:
        """The changes since the last call, to be stored before any answer is sent; None if there are none."""
        for ledger in self._ledgers.values():
            for row in ledger.take_changed():
                self._changes.rows[ledger.number, row.shard] = row
        changes, self._changes = self._changes, ShardChanges(self._job)
        return None if changes == self._changes else changes

    def holders(self, node: str = "") -> set[str]:
        """The incarnations that hold a lease or wait for one, on this node or on all nodes."""
        found = [lease.holder for lease in self._leases()]
        found += [waiting.holder for waiting in self._waiting.values()]
        return {holder.incarnation for holder in found if node in ("", holder.node)}

    def _leases(self) -> Iterable[Lease]:
        return (lease for ledger in self._ledgers.values() for lease in ledger.leases())

    # --- requests --------------------------------------------------------------------------------------------

    def handle(self, now: float, request: ShardRequest, node: str, hold: str) -> list[Answer]:
        """The answers to a consumer's request.

        Args:
            now: seconds.
            request: of a living worker of the job.
            node: the worker's node.
            hold: why no shard may be leased now; ``drain`` if the node drains; else empty.
        """
        known = self._answers.get(request.consumer)
        if known is not None and request.request <= known.request:
            # A repeated request gets the same answer. An older one was delayed and gets none.
            return [Answer(node, known.answer)] if request.request == known.request else []
        waiting = self._waiting.get(request.consumer)
        if waiting is not None and request.request < waiting.request.request:
            return []
        if isinstance(request, OpenShards):
            return self._open(now, request, node)
        ledger = self._ledgers.get(request.dataset)
        if ledger is None:
            return [self._refused(request, node, f"this job has no data set {request.dataset}: open it first")]
        self._waiting.pop(request.consumer, None)
        if isinstance(request, LeaseShard):
            return self._lease(now, ledger, request, Holder(request.consumer, request.member, node), hold)
        if isinstance(request, CompleteShard):
            return self._complete(now, ledger, request, Holder(request.consumer, request.member, node), hold)
        if not isinstance(request, CheckpointShard | FailShard | ReleaseShard):
            return [self._refused(request, node, f"{type(request).__name__} is not a request of a consumer")]
        lease = ledger.valid_lease(request.incarnation, request.shard, request.lease_id)
        if lease is None:
            return [self._stale(ledger, request, node)]
        reason = ""
        match request:
            case CheckpointShard():
                self.progress_count += ledger.progressed(lease, request.progress, request.samples)
                return [self._keep(node, self._answer(request, "recorded"))]
            case FailShard():
                batch = request.batch if request.batch >= 0 else None
                samples = request.start, request.stop
                evidence = Evidence(
                    reported=request.kind,
                    reported_text=request.text,
                    is_caught=True,
                    batch=batch,
                    samples=samples,
                    text=request.text,
                )
                reason = self._decide(now, ledger, lease, evidence)
            case ReleaseShard():
                ledger.requeue(lease, now)
        return [self._keep(node, self._answer(request, "recorded", reason=reason)), *self._serve(now, ledger)]

    def _open(self, now: float, request: OpenShards, node: str) -> list[Answer]:
        spec, ledger = request.spec, self._ledgers.get(request.spec.name)
        why_not = texts.refusal(spec, request.dataset, ledger.spec if ledger else None, len(self._ledgers))
        why_not = why_not or self.previous.refuse(spec, request.inputs, opened=ledger is not None)
        if why_not:
            return [self._refused(request, node, why_not)]
        saved, changed = self.previous.take(spec, request.inputs)
        if saved is not None and changed:
            self._changes.dropped.append(saved.number)
        elif saved is not None:
            self._restore(now, saved)
        ledger = self._ledgers.get(spec.name)
        if ledger is None:
            ledger = self._ledgers[spec.name] = self._ledger(self._numbers(), spec)
            self._changes.datasets[ledger.number] = spec
        opened = self._answer(request, "opened")
        if not request.afresh:
            return [Answer(node, opened)]
        self._requeue_read_ahead(now, ledger, request)
        # The answer is kept. Otherwise a repeated request would requeue what was leased since.
        return [self._keep(node, opened), *self._serve(now, ledger)]

    def _requeue_read_ahead(self, now: float, ledger: Ledger, request: OpenShards) -> None:
        """Takes back the leases of an iterator that no longer exists: of one consumer, or of the whole process."""
        if request.afresh == "consumer":
            held, waiting = ledger.held_by(request.consumer), [request.consumer]
        else:
            held = [lease for lease in ledger.leases() if lease.holder.incarnation == request.incarnation]
            waiting = [consumer for consumer in self._waiting if consumer.partition("#")[0] == request.incarnation]
        for lease in held:
            ledger.requeue(lease, now)
        for consumer in waiting:
            if consumer in self._waiting and self._waiting[consumer].request.dataset == ledger.spec.name:
                del self._waiting[consumer]

    def _ledger(self, number: int, spec: Dataset) -> Ledger:
        return Ledger(number, spec, sticky=not self._config.elastic_redistribution)

    def _lease(self, now: float, ledger: Ledger, request: LeaseShard, holder: Holder, hold: str) -> list[Answer]:
        if hold == "drain":
            return [Answer(holder.node, self._answer(request, "drain", reason=HOST_DRAINS))]
        leases = [] if hold else self._next_leases(now, ledger, request, holder, request.after)
        if leases:
            return [self._keep(holder.node, self._leased(ledger, request, leases))]
        if ledger.finished:
            return [Answer(holder.node, self._answer(request, "done"))]
        self._waiting[request.consumer] = WaitingConsumer(request, holder)
        reason = hold or texts.why_wait(ledger, holder, now)
        return [Answer(holder.node, self._answer(request, "wait", reason=reason))]

    def _complete(self, now: float, ledger: Ledger, request: CompleteShard, holder: Holder, hold: str) -> list[Answer]:
        done = [CompletedShard(request.shard, request.lease_id, request.digest), *request.others]
        found = [ledger.valid_lease(request.incarnation, completed.shard, completed.lease_id) for completed in done]
        held_by = {lease.holder.consumer for lease in found if lease is not None}
        ended = [
            completed.lease_id
            for completed, lease in zip(done, found, strict=True)
            if not self._done(ledger, completed, lease)
        ]
        if ended and not request.others:
            return [self._stale(ledger, request, holder.node)]
        leases = self._next_leases(now, ledger, request, holder) if request.more and not hold else []
        if leases:
            answer = self._leased(ledger, request, leases)
        else:
            answer = self._answer(request, "done" if request.more and ledger.finished else "recorded")
        answers = [self._keep(holder.node, replace(answer, ended=ended))]
        if ledger.finished:
            answers += self._finish_waiting(ledger)
        elif not held_by.isdisjoint(self._waiting):
            # A consumer may wait because it held the maximum number of leases.
            answers += self._serve(now, ledger)
        return answers

    def _done(self, ledger: Ledger, completed: CompletedShard, lease: Lease | None) -> bool:
        """Completes a shard under a valid lease. False if there is none and the shard was not completed before."""
        if lease is None:
            return (
                ledger.last_lease(completed.shard) == completed.lease_id
                and ledger.state(completed.shard) == ShardState.DONE
            )
        ledger.complete_shard(lease, completed.digest)
        self.progress_count += 1
        return True

    def _next_leases(
        self, now: float, ledger: Ledger, request: LeaseShard | CompleteShard, holder: Holder, after: int = 0
    ) -> list[Lease]:
        """Leases ready shards, at most as many as the consumer asks for."""
        leases: list[Lease] = []
        while len(leases) < max(1, request.most):
            lease = ledger.lease(now, holder, self._numbers(), self._nodes, after)
            if lease is None:
                break
            leases.append(lease)
            after = lease.lease_id
        return leases

    def _leased(self, ledger: Ledger, request: LeaseShard | CompleteShard, leases: list[Lease]) -> ShardAnswer:
        first, *further = [_lease_message(ledger, lease) for lease in leases]
        return replace(self._answer(request, "leased", first), further=further)

    def _stale(
        self, ledger: Ledger, request: CompleteShard | CheckpointShard | FailShard | ReleaseShard, node: str
    ) -> Answer:
        shard, lease_id, last = request.shard, request.lease_id, ledger.last_lease(request.shard)
        if not last:
            why = f"data set {ledger.spec.name} has no shard {shard} that was ever leased"
        elif last == lease_id:
            why = f"lease {lease_id} of shard {shard} has ended: the shard is {ledger.state(shard).name} now"
        else:
            why = f"lease {lease_id} of shard {shard} was given up, and it was leased again since"
        return self._keep(node, self._answer(request, "stale", reason=why))

    def _answer(
        self, request: ShardRequest, kind: str, lease: ShardLease | None = None, reason: str = ""
    ) -> ShardAnswer:
        answer = ShardAnswer(request.request, self._job, request.consumer, kind)  # type: ignore[arg-type]
        return replace(answer, lease=lease, reason=reason)

    def _refused(self, request: ShardRequest, node: str, why: str) -> Answer:
        return Answer(node, self._answer(request, "refused", reason=why))

    def _keep(self, node: str, answer: ShardAnswer) -> Answer:
        """Keeps the answer for repetitions of its request."""
        self.any_leased = self.any_leased or answer.kind == "leased"
        saved = self._answers[answer.consumer] = SavedAnswer(answer.consumer, answer.request, answer)
        self._changes.answers[answer.consumer] = saved
        return Answer(node, answer)

    # --- waiting consumers -----------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Answer]:
        """Fails attempts that take too long, and serves waiting consumers whose shards are ready."""
        passed = now - self._ticked_at if self._ticked_at >= 0.0 else 0.0
        self._ticked_at = now
        answers: list[Answer] = []
        for ledger in self._ledgers.values():
            ledger.end_backoffs(now)
            for lease in ledger.leases():
                if ledger.is_read_ahead(lease):
                    # The attempt begins when the worker reaches this shard.
                    lease.granted_at = now
                elif self.paused:
                    # The worker can't complete the shard now, so this time does not count.
                    lease.granted_at += passed
            if self.paused:
                continue
            late = [lease for lease in ledger.leases() if now - lease.granted_at > self._config.attempt_timeout]
            for lease in late:
                text = f"its attempt took longer than {self._config.attempt_timeout:g} s"
                self._decide(now, ledger, lease, Evidence(timed_out=True, text=text))
            answers += self._serve(now, ledger)
        return answers

    def due(self) -> float | None:
        """When the next back-off ends that a consumer waits for; None if there is none."""
        waited = {waiting.request.dataset for waiting in self._waiting.values()}
        return min((at for name in waited if (at := self._ledgers[name].due()) is not None), default=None)

    def _serve(self, now: float, ledger: Ledger) -> list[Answer]:
        if ledger.finished:
            return self._finish_waiting(ledger)
        if self.paused:
            return []
        answers: list[Answer] = []
        for waiting in sorted(self._waiting_for(ledger), key=lambda waiting: _rank(waiting.holder.member)):
            request, holder = waiting.request, waiting.holder
            lease = ledger.lease(now, holder, self._numbers(), self._nodes, request.after)
            if lease is not None:
                del self._waiting[holder.consumer]
                answers.append(self._keep(holder.node, self._leased(ledger, request, [lease])))
        return answers

    def _waiting_for(self, ledger: Ledger) -> list[WaitingConsumer]:
        return [waiting for waiting in self._waiting.values() if waiting.request.dataset == ledger.spec.name]

    def _finish_waiting(self, ledger: Ledger) -> list[Answer]:
        return self._dismiss(self._waiting_for(ledger), "done", "")

    def drain(self, node: str) -> list[Answer]:
        """Tells the consumers waiting on a draining node that they get no more shards."""
        return self._dismiss(
            [waiting for waiting in self._waiting.values() if waiting.holder.node == node], "drain", HOST_DRAINS
        )

    def _dismiss(self, consumers: list[WaitingConsumer], kind: str, reason: str) -> list[Answer]:
        for waiting in consumers:
            del self._waiting[waiting.holder.consumer]
        return [
            Answer(waiting.holder.node, self._answer(waiting.request, kind, reason=reason)) for waiting in consumers
        ]

    # --- failed, lost and restored workers -------------------------------------------------------------------

    def failure_reported(self, report: ReportFailure) -> None:
        """Stores a worker's report of its own failure; see ``ShardFailures.report``."""
        self._failures.report(report)

    def failed(self, now: float, incarnation: str, evidence: Evidence) -> list[Answer]:
        """Ends the leases of a worker that has failed but whose process is alive. It may ask for new leases."""
        return self._end_leases(now, {incarnation}, evidence)

    def lost(self, now: float, incarnations: Iterable[str], evidence: Evidence | None) -> list[Answer]:
        """Ends the leases of exited workers. Other workers get their shards, and their late requests are refused.

        Without ``evidence`` the workers were stopped, and nothing has failed.
        """
        gone = set(incarnations)
        self._unconfirmed -= gone
        for consumer in [consumer for consumer in self._waiting if consumer.partition("#")[0] in gone]:
            del self._waiting[consumer]
        for consumer in [consumer for consumer in self._answers if consumer.partition("#")[0] in gone]:
            del self._answers[consumer]
            self._changes.answers[consumer] = None
        return self._end_leases(now, gone, evidence)

    def _end_leases(self, now: float, gone: set[str], evidence: Evidence | None) -> list[Answer]:
        answers: list[Answer] = []
        for ledger in self._ledgers.values():
            # All are looked up first, because the end of one lease changes which shard counts as read ahead.
            held = [
                (lease, self._failures.was_read_ahead(ledger, lease))
                for lease in ledger.leases()
                if lease.holder.incarnation in gone
            ]
            for lease, read_ahead in held:
                if evidence is None or read_ahead:
                    ledger.requeue(lease, now)
                else:
                    self._decide(now, ledger, lease, self._failures.with_report(lease, evidence))
            if held:
                answers += self._serve(now, ledger)
        for incarnation in gone:
            self._failures.forget(incarnation)
        return answers

    def _decide(self, now: float, ledger: Ledger, lease: Lease, evidence: Evidence) -> str:
        """Handles the failure of a shard, and returns the reason for the user."""
        decision = self._failures.decide(now, now + self._unix_offset(), ledger, lease, evidence)
        self.decisions.append(decision)
        self._changes.decisions[decision.number] = decision
        return decision.reason

    def worker_alive(self, now: float, member: str, incarnation: str) -> list[Answer]:
        """Confirms the restored leases of this process, and ends those of earlier processes of the same member."""
        self._unconfirmed.discard(incarnation)
        if not self._unconfirmed:
            return []
        holders = (lease.holder for lease in self._leases())
        old = {
            holder.incarnation for holder in holders if holder.member == member and holder.incarnation != incarnation
        }
        return self.lost(now, old & self._unconfirmed, Evidence(text="it ended while no coordinator was running"))

    def end_unconfirmed(self, now: float) -> list[Answer]:
        """Ends the restored leases of workers that were not heard from in time."""
        if not self._unconfirmed:
            return []
        evidence = Evidence(node_lost=True, text="it did not report after the coordinator's restart")
        return self.lost(now, set(self._unconfirmed), evidence)

    # --- restart and resume ----------------------------------------------------------------------------------

    def restore(self, now: float, saved: SavedShards) -> None:
        """Restores the state after a restart of the coordinator. Leases stay valid until ``end_unconfirmed``."""
        for dataset in saved.datasets:
            if dataset.spec.name not in self.previous.unopened:
                self._restore(now, dataset)
        self._answers = {answer.consumer: answer for answer in saved.answers}
        self.decisions.extend(saved.decisions)
        self.any_leased = True

    def _restore(self, now: float, saved: SavedDataset) -> None:
        ledger = self._ledgers[saved.spec.name] = self._ledger(saved.number, saved.spec)
        ledger.restore(now, saved.done, saved.rows, self._config.max_delay)
        self._unconfirmed |= {lease.holder.incarnation for lease in ledger.leases()}


def _rank(member: str) -> tuple[int, str]:
    rank = member.rpartition("/")[2]
    return (int(rank) if rank.isdecimal() else 0, member)


def _lease_message(ledger: Ledger, lease: Lease) -> ShardLease:
    """The lease for its consumer. With ``exact``, the consumer can resume within a batch."""
    account = ledger.account(lease.shard)
    return ShardLease(
        dataset=ledger.spec.name,
        shard=lease.shard,
        lease_id=lease.lease_id,
        attempt=max(account.attempts, 1),
        progress=account.progress,
        skip=account.skip.copy(),
        batch_size_scale=account.budgets.batch_size_scale,
        samples=account.samples,
        resumed_from=account.checkpointed_under,
        left_out=account.left_out.copy(),
        narrowed=[Narrowed(*samples) for samples in account.budgets.narrowed],
    )
