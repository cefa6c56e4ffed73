"""Events of the lighthouse: failures, quorums and completions. Each is handled once, and in order.

The lighthouse decides which workers are alive. Its events are numbered: an event that comes after a gap waits for the
snapshot that fills the gap. A lighthouse that was restarted gets the rosters again.
"""

from __future__ import annotations

import math

from seamark._base.shell import seamark_command
from seamark._base.shortening import without_full_stop
from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    AWAITS_QUORUM,
    HAS_COMPLETED,
    IS_RUNNING,
    IS_UNHEARD,
    RANKS,
    RANKS_FINISHED,
    REPAIRED,
    REPLACED,
    Acknowledged,
    CompletedEvent,
    Event,
    EventBeat,
    FailureEvent,
    Message,
    QuorumEvent,
    RecoveredEvent,
    ReplicaQuorumEvent,
    Slot,
    Snapshot,
    SnapshotRequest,
)
from seamarkd.common.detectors import (
    CUT_OFF,
    LOST_NODE,
    QUARANTINE,
    REBOOTED,
    bad_step_in,
    hangs_with_its_job,
    is_bad_step,
    is_only_silent,
    kind_in_words,
)
from seamarkd.common.event_cursor import EventCursor
from seamarkd.common.jobs import ENDED, SESSION_STRIDE, first_line
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.quarantine import Quarantine
from seamarkd.coordinator.handlers.reachability import Reachability
from seamarkd.coordinator.handlers.shard_requests import ShardRequests
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.handlers.unseen_losses import UnseenLosses
from seamarkd.coordinator.handlers.waits import Waits
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.failures.fault_causes import cause_of, count_fault, kind_of
from seamarkd.coordinator.model.failures.interruptions import as_event, causes_in_process, is_in_drill
from seamarkd.coordinator.model.failures.outcomes import decisions
from seamarkd.coordinator.model.failures.restart_limits import Fault
from seamarkd.coordinator.model.jobs.job import Job, run_of, slots_by_node
from seamarkd.coordinator.model.nodes.links import explained
from seamarkd.coordinator.model.nodes.node_states import begins_fault

SAME_FAULTS_SHOWN = 3
"""Number of identical consecutive faults after which the user is warned."""
MOST_MISSED = 20
"""Maximum number of incidents created retroactively for in-process restarts whose lighthouse events were lost."""
WAITING_SHOWN = 3.0
"""Seconds of waiting for a quorum after which the job's status line shows the wait."""
STORE_PATIENCE = 45.0
"""Seconds after which all ranks are restarted if they find no TCPStore, or wait for another one."""


class LighthouseEvents:
    """Handles what the lighthouse sends."""

    def __init__(
        self,
        cluster: Cluster,
        shards: ShardRequests,
        failures: Failures,
        lifecycle: Lifecycle,
        stores: TcpStores,
        history: NodeHistory,
        reachability: Reachability,
        unseen_losses: UnseenLosses,
        quarantine: Quarantine,
        waits: Waits,
    ) -> None:
        self._cluster = cluster
        self._shards = shards
        self._failures = failures
        self._lifecycle = lifecycle
        self._stores = stores
        self._history = history
        self._reachability = reachability
        self._unseen_losses = unseen_losses
        self._quarantine = quarantine
        self._waits = waits
        self._cursor = EventCursor()

    def handle(self, now: float, message: Message) -> list[Effect]:
        """The effects of an answer or an event of the lighthouse."""
        effects: list[Effect] = []
        if isinstance(message, Event | EventBeat | Snapshot):
            turn = self._cursor.turn(message.epoch)
            if turn == "old":
                return []
            if turn == "new":
                effects += self._lighthouse_restarted(now)
        match message:
            case Acknowledged():
                effects += self._acknowledged(now, message)
            case FailureEvent() | QuorumEvent() | CompletedEvent() | RecoveredEvent() | ReplicaQuorumEvent():
                job = self._cluster.jobs.get(message.job)
                if job is not None:
                    effects += self._in_order(now, job, message)
            case EventBeat():
                effects += [self._ask(job) for job in self._cursor.behind(message.latest) if job in self._cluster.jobs]
                effects += self._waiting(now, message)
                effects += self._waits.show_wrapped(message)
            case Snapshot():
                effects += self._snapshot(now, message)
            case _:
                pass
        return effects

    def _lighthouse_restarted(self, now: float) -> list[Effect]:
        self._unseen_losses.lighthouse_started(now)
        effects: list[Effect] = []
        for job in self._cluster.jobs.values():
            if job.state in ("STARTING", "RUNNING") and job.tcp_store.address.port:
                effects += [*self._cluster.announce(now, job), self._ask(job.spec.name)]
        return effects

    def _ask(self, job: str) -> Effect:
        return ToLighthouse(SnapshotRequest(self._cluster.next_request(), job))

    def _acknowledged(self, now: float, answer: Acknowledged) -> list[Effect]:
        """Sends a roster to the nodes after the lighthouse has acknowledged it."""
        effects: list[Effect] = []
        for job in self._cluster.jobs.values():
            if job.tcp_store.lost_message is not None and job.tcp_store.lost_message.request == answer.request:
                job.tcp_store.lost_message = None
            if job.ranks.roster_request == answer.request and job.state in ("STARTING", "RUNNING"):
                job.ranks.roster_request = 0
                effects += self._cluster.update_nodes(now, job)
        return effects

    def _in_order(self, now: float, job: Job, event: Event) -> list[Effect]:
        """Handles an event in sequence, or requests a snapshot if events are missing.

        Order matters, because a quorum closes the incident of the preceding failure.
        """
        position = self._cursor.position(event.job)
        if event.sequence <= position:
            return []
        if event.sequence > position + 1:
            return [self._ask(event.job)]
        self._cursor.advance(event.job, event.sequence)
        return self._event(now, job, event)

    def _snapshot(self, now: float, snapshot: Snapshot) -> list[Effect]:
        """Handles the events that were missed. Events that were already handled change nothing."""
        job = self._cluster.jobs.get(snapshot.job)
        if job is None:
            return []
        # Also for a job that has ended. Otherwise the coordinator would ask about it again and again.
        self._cursor.advance(snapshot.job, snapshot.sequence)
        if job.state in ENDED or _is_unannounced(job):
            return []
        effects: list[Effect] = []
        job.ranks.completed = job.ranks.completed or snapshot.completed
        events: list[FailureEvent | QuorumEvent] = [*snapshot.failures, *snapshot.quorums]
        for event in sorted(events, key=lambda event: event.sequence):
            iteration = event.failure.iteration if isinstance(event, FailureEvent) else event.iteration - 1
            of_a_node = isinstance(event, FailureEvent) and event.failure.cause.kind == "node"
            if iteration >= _last_answered(job) or of_a_node:
                effects += self._event(now, job, event)
        return effects

    def _event(self, now: float, job: Job, event: Event) -> list[Effect]:
        """Applies one lighthouse event to the job.

        Events of replica groups are ignored, because no roster lists them.
        """
        if (event.epoch, event.sequence) <= job.quorum.last_event or _is_unannounced(job):
            return []
        job.quorum.last_event = (event.epoch, event.sequence)
        match event:
            case FailureEvent(group=group) if group == RANKS:
                if is_only_silent(event.failure):
                    waiting = self._waits.node_is_silent(now, job, event.failure.node)
                    if waiting is not None:
                        return waiting
                asked = self._reachability.failed(now, job, event.failure)
                effects = [*self._failure(now, job, event), *self._quarantine.failed(now, job, event.failure)]
                return [*asked, *effects, *self._cluster.notify_followers(job)]
            case QuorumEvent():
                return self._quorum(now, job, event)
            case CompletedEvent():
                job.ranks.completed = True
                job.texts.begin(HAS_COMPLETED)
        return []

    def _failure(self, now: float, job: Job, event: FailureEvent) -> list[Effect]:
        failure = event.failure
        if failure.kind == "faulted" and failure.cause.kind == "hang" and failure.iteration < 0:
            return self._loop_hangs(now, job, event)
        if failure.iteration >= 0 or job.iteration < 0 or not job.script.wrapped:
            # Otherwise the rank was lost before it joined the session, and the session goes on.
            is_new = self._cluster.add_failure(now, job, event, alone=job.spec.independent and not job.script.wrapped)
            # The agent's report of the same death may have come first, and has begun the restart.
            is_late_cause = job.state == "RESTARTING" and job.restart.after_fault and failure.member in job.ranks.failed
            counts = is_new and (job.state in ("STARTING", "RUNNING") or is_late_cause)
            counts = counts and not hangs_with_its_job(failure)
            if counts and begins_fault(job.incidents.incidents[-1], failure):
                self._history.faulted(now, failure.node, job.spec.name, failure)
        released = (
            self._shards.faulted(now, job, failure.incarnation, failure.cause) if failure.kind == "faulted" else []
        )
        if failure.detector in (REBOOTED, QUARANTINE):
            # The coordinator has told the lighthouse of this loss, and the node may have new ranks by now.
            return [persist(job)]
        if failure.cause.kind == "node":
            if failure.detector in LOST_NODE:
                self._history.lost(now, failure.node, job.spec.name)
            cut_off = first_line(failure.cause.text) if failure.detector == CUT_OFF else ""
            effects = self._failures.node_lost(now, job, failure.node, cut_off=cut_off)
            if (
                failure.node == job.tcp_store.node
                and job.tcp_store.next_node in ("", failure.node)
                and job.state == "RUNNING"
            ):
                effects += self._stores.move(now, job)
            return effects
        if failure.cause.kind == "store" and job.incidents.count:
            # Counted at once, because no quorum follows if the next store can't start either.
            job.restart.progress.failed(Fault(run_of(job, failure.iteration), now, "outage", job.incidents.count))
            if ending := self._failures.if_no_further(now, job):
                return [*released, *ending]
        if failure.cause.kind == "exception" and not failure.cause.communication:
            # In one generation of wrapped processes, only the latest exception can be why the job gives up.
            job.outages.bucket_failed_in = job.generation if failure.cause.code == cause_codes.NO_BUCKET else -1
        if failure.cause.code == cause_codes.NO_STORE and job.state == "RUNNING":
            if job.tcp_store.missing_since < 0:
                job.tcp_store.missing_since = now
            if now - job.tcp_store.missing_since >= STORE_PATIENCE:
                why = f"rank {failure.rank}: {without_full_stop(first_line(failure.cause.text))}"
                return [*released, *self._restart_without_store(now, job, why)]
            released += self._stores.check(now, job)
        if released:
            job.restart.bad_batch_in = failure.iteration
        if job.state in ("STARTING", "RUNNING") and not is_in_drill(job):
            who = "the store" if failure.rank < 0 else f"rank {failure.rank}"
            # What follows is not decided yet: the job may also end, or go on without the rank.
            job.texts.say(f"failure: {who} {kind_in_words(failure)} ({first_line(failure.cause.text)})")
            if is_bad_step(failure.cause):
                job.texts.say(f"rolls back after a bad step: {bad_step_in(failure.cause.text)}")
            elif failure.cause.kind == "joined":
                job.texts.say(f"restarts in process: {first_line(failure.cause.text)}")
            elif hangs_with_its_job(failure):
                # Which rank the others wait for is not known yet.
                job.texts.say(f"failure: {first_line(failure.cause.text)}")
        return released

    def _loop_hangs(self, now: float, job: Job, event: FailureEvent) -> list[Effect]:
        """Handles a hang outside the wrapper. The lighthouse republishes it until the processes have exited."""
        failure = event.failure
        process = job.processes.get(failure.member)
        if job.state != "RUNNING" or process is None or process.incarnation != failure.incarnation:
            return []
        self._cluster.add_failure(now, job, event, alone=False)
        why = without_full_stop(first_line(failure.cause.text))
        if not hangs_with_its_job(failure):
            self._history.faulted(now, failure.node, job.spec.name, failure)
            why = f"rank {failure.rank} hangs: {why}"
        return self._failures.loop_hangs(now, job, why)

    def _quorum(self, now: float, job: Job, event: QuorumEvent) -> list[Effect]:
        if event.generation != job.generation or event.iteration <= _last_answered(job):
            return []
        if job.state in ("RESTARTING", "STOPPING") and job.ending.code != RANKS_FINISHED:
            # The ranks have come together while they are being stopped. That ends no incident.
            job.iteration = event.iteration
            job.restarts = max(job.restarts, event.restarts)
            return [persist(job)]
        if has_incident := job.incidents.answered(event):
            self._fault_is_over(now, job)
        in_process = event.restarts - job.restarts
        if job.generation:
            # The lighthouse also counts each new generation, whose incident is closed already. The iteration says how
            # often the current processes can have restarted.
            in_process = min(in_process, event.iteration % SESSION_STRIDE)
        for _ in range(min(in_process - has_incident, MOST_MISSED)):
            for cause in causes_in_process(now, job):
                if self._cluster.add_failure(now, job, as_event(job, cause), alone=True):
                    outcome = REPLACED if cause.kind == "lost" else REPAIRED
                    self._cluster.decide(job, [(one, outcome) for one in job.incidents.undecided[-1:]])
                    break
        job.iteration = event.iteration
        job.restart.iteration_started_at = now
        job.protection.interrupted()
        job.restart.progress.began(now, run_of(job, event.iteration))
        _restore_members(job, event)
        job.ranks.completed = False
        if ending := self._failures.if_no_further(now, job):
            return ending
        # The lighthouse's count begins again if it is lost together with all ranks.
        job.restarts = max(event.restarts, job.restarts + (has_incident and event.iteration > 0))
        self._cluster.decide(job, decisions(job, now + self._cluster.unix_offset))
        job.texts.begin(IS_RUNNING)
        return [persist(job), *self._cluster.notify_followers(job)]

    def _fault_is_over(self, now: float, job: Job) -> None:
        """Counts the fault that a quorum has just closed, and warns if it keeps recurring.

        The root cause, and the rank that blocked the others, are not known any earlier.
        """
        incident = job.incidents.incidents[-1]
        if hangs_with_its_job(incident.failures[0]):
            self._history.faulted(now, incident.failures[0].node, job.spec.name, incident.failures[0])
        count_fault(now, job)
        is_given_up = job.restart.progress.verdict(math.inf, job.generation) != "go-on"
        if (
            kind_of(incident, shows_progress=False) in ("own", "outage")
            and job.incidents.same_faults >= SAME_FAULTS_SHOWN
            and not is_given_up
        ):
            job.texts.notice = (
                f"the same failure keeps recurring: {cause_of(incident, job.spec.cwd)}. If restarts don't help, "
                f"end the job with {seamark_command('cancel', job.spec.name)}, or use RetryController(max_iterations=N)"
            )

    def _waiting(self, now: float, beat: EventBeat) -> list[Effect]:
        """Updates jobs from the lighthouse's heartbeat, which says which quorums are waiting and why."""
        effects: list[Effect] = []
        for name, job in self._cluster.jobs.items():
            reason = beat.waiting.get(name, "") if job.state == "RUNNING" else ""
            if not reason:
                job.quorum.waiting_since = -1.0
                if job.texts.activity == AWAITS_QUORUM and job.state == "RUNNING":
                    # A restarted lighthouse has heard from all ranks, and they go on without a new quorum.
                    job.texts.begin(IS_RUNNING if len(job.processes) == len(job.slots) else IS_UNHEARD)
                    effects += self._cluster.notify_followers(job)
                continue
            if len(job.slots) < job.spec.min_ranks:
                apart = explained(slots_by_node(job).keys() | job.places.former_nodes, self._cluster.links)
                reason += f"; {apart}" if apart else ""
            if job.quorum.waiting_since < 0:
                job.quorum.waiting_since = now
            waits = now - job.quorum.waiting_since
            alive = any(self._cluster.beats(now, slot.node) for slot in job.slots)
            if job.tcp_store.next_node and waits >= STORE_PATIENCE and alive:
                effects += self._restart_without_store(now, job, job.texts.sentence)
            elif job.texts.sentence != reason and waits >= WAITING_SHOWN:
                job.texts.say(reason, AWAITS_QUORUM)
                effects += self._cluster.notify_followers(job)
        return effects

    def _restart_without_store(self, now: float, job: Job, why: str) -> list[Effect]:
        """Restarts all workers with a new TCPStore. The restart is charged, because the cause may persist."""
        job.tcp_store.next_node = job.tcp_store.node
        job.tcp_store.missing_since = -1.0
        return self._failures.charged_restart(now, job, why)


def _last_answered(job: Job) -> int:
    """Returns the iteration of the latest quorum that was handled.

    The report of a slow exit may have told the next iteration already, while its incident still waits for the quorum.
    """
    is_ahead = job.incidents.is_open and job.incidents.unanswered == job.iteration - 1 >= 0
    return job.iteration - 1 if is_ahead else job.iteration


def _is_unannounced(job: Job) -> bool:
    """Whether the lighthouse has yet to learn of the job, so that its events concern an earlier job of that name."""
    return job.generation < 0


def _restore_members(job: Job, event: QuorumEvent) -> None:
    """Gives members of the quorum their slots back: their node was only disconnected, not lost."""
    job.ranks.failed -= {member.member for member in event.members}
    placed = {slot.member for slot in job.slots}
    found = [member for member in event.members if member.member not in placed]
    if found:
        size = job.spec.nproc_per_node
        back = [
            Slot(member.member, member.initial_rank, member.local_rank, member.node, member.initial_rank // size)
            for member in found
        ]
        job.slots = sorted([*job.slots, *back], key=lambda slot: slot.rank)
        job.places.former_nodes -= {member.node for member in found}
