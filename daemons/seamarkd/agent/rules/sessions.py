"""What the lighthouse reports about a job's ranks: quorums, completed calls and failures."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import (
    RANKS,
    Completed,
    Event,
    EventBeat,
    FailureEvent,
    LastQuorum,
    QuorumAnswer,
    Refused,
    Snapshot,
    SnapshotRequest,
)
from seamarkd.agent.rules.effects import Effect, Remember, TellWorkers, ToLighthouse, ToWorker
from seamarkd.agent.rules.state import Node
from seamarkd.common.event_cursor import EventCursor


class Sessions:
    """The sessions of ``seamark.Wrapper`` that workers of this node take part in."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._cursor = EventCursor()
        self._explained: dict[str, int] = {}
        """By incarnation: the last iteration for which the worker's log says where it hung."""

    def unexplained(self, job: str, incarnation: str, iteration: int) -> bool:
        """Whether a hang has aborted this iteration and the worker has not yet reported its stack."""
        known = self._node.jobs.get(job)
        hung = known.hung_iteration if known else -1
        return 0 <= iteration <= hung and not self.is_explained(incarnation, iteration)

    def is_explained(self, incarnation: str, iteration: int) -> bool:
        """Whether the worker's log has its stack for a hang in this iteration (-1 for a loop without the wrapper)."""
        known = self._explained.get(incarnation)
        return known is not None and (known == iteration or known > iteration >= 0)

    def explain(self, incarnation: str, iteration: int) -> None:
        """Records that the worker's log has its stack for a hang in this iteration."""
        living = {worker for job in self._node.jobs.values() for worker in job.workers}
        self._explained = {worker: known for worker, known in self._explained.items() if worker in living}
        if not self.is_explained(incarnation, iteration):
            self._explained[incarnation] = iteration

    def failed_iteration(self, job: str) -> int:
        """The last iteration that ended by a failure; -1 if none did."""
        known = self._node.jobs.get(job)
        return known.failed_iteration if known else -1

    def quorum(self, answer: QuorumAnswer) -> list[Effect]:
        """Records the quorum that began an iteration, so that it can be reported to a restarted lighthouse."""
        job = self._node.jobs.get(answer.job)
        if job is None:
            return []
        job.quorum = LastQuorum(
            request=0,
            job=job.name,
            generation=answer.generation,
            quorum_id=answer.quorum_id,
            iteration=answer.iteration,
            restarts=answer.restarts,
            members=[member.member for member in answer.members],
            completed=False,
            node=self._node.name,
            call=answer.call,
        )
        for recipient in answer.recipients:
            worker = job.workers.get(recipient.incarnation)
            if worker is not None:
                # It had completed the previous call of the wrapped function.
                worker.completed = False
        present = {member.incarnation for member in answer.members}
        job.losses = [report for report in job.losses if report.incarnation in present]
        if job.store_loss is not None and job.store_loss.store == answer.store:
            job.store_loss = None
        return [Remember(job.name)]

    def completed(self, message: Completed) -> list[Effect]:
        """Records that all ranks have completed the wrapped call, and notifies the local workers."""
        job = self._node.jobs.get(message.job)
        effects: list[Effect] = []
        if job is not None:
            for recipient in message.recipients:
                worker = job.workers.get(recipient.incarnation)
                if worker is not None:
                    worker.completed = True
            if job.quorum is not None and message.call == job.quorum.call:
                job.quorum = replace(job.quorum, completed=True)
            # After a restart the agent must not take a worker that ends next for a lost one.
            effects.append(Remember(job.name))
        return [*effects, *(ToWorker(recipient.incarnation, message) for recipient in message.recipients)]

    def refused(self, message: Refused) -> list[Effect]:
        """Forwards the lighthouse's refusal to the worker that sent the request."""
        job = self._node.jobs.get(message.job)
        workers = job.workers.values() if job else ()
        # If the message names an incarnation that has ended, it is not for its replacement.
        recipients = [worker.incarnation for worker in workers if worker.member == message.member]
        return [
            ToWorker(incarnation, message) for incarnation in recipients if message.incarnation in ("", incarnation)
        ]

    def heard(self, message: Event | EventBeat | Snapshot) -> list[Effect]:
        """Handles a lighthouse event: forwards failures to the workers, and requests any missed events."""
        if self._cursor.turn(message.epoch) == "old":
            return []
        if isinstance(message, EventBeat):
            behind = self._cursor.behind(message.latest)
            return [ToLighthouse(SnapshotRequest(0, job)) for job in behind if job in self._node.jobs]
        if message.job not in self._node.jobs:
            return []
        effects: list[Effect] = []
        if isinstance(message, FailureEvent | Snapshot):
            self._note_failures(message)
            effects.append(TellWorkers(message.job, message))
        if not isinstance(message, Snapshot) and message.sequence > self._cursor.position(message.job) + 1:
            effects.append(ToLighthouse(SnapshotRequest(0, message.job)))
        else:
            self._cursor.advance(message.job, message.sequence)
        return effects

    def _note_failures(self, message: FailureEvent | Snapshot) -> None:
        job = self._node.jobs[message.job]
        events = message.failures if isinstance(message, Snapshot) else [message]
        failures = [event.failure for event in events if event.group == RANKS]
        hangs = [failure.iteration for failure in failures if failure.cause.kind == "hang"]
        job.failed_iteration = max([job.failed_iteration, *(failure.iteration for failure in failures)])
        job.hung_iteration = max([job.hung_iteration, *hangs])
