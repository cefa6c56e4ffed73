"""The lighthouse's state machine, which takes messages and the current time and returns effects.

The lighthouse tracks which members of each job are alive, and forms quorums. It does not interpret exit codes, and all
it knows about a restart policy is whether lost members are replaced. Duplicate reports are acknowledged again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from seamark._protocol.messages import (
    ANSWER_EVERY,
    RANKS,
    AbortJob,
    Acknowledged,
    Beat,
    BeatAnswer,
    Complete,
    EventBeat,
    ForgetNode,
    InjectFailure,
    JobAborted,
    JobEnded,
    Join,
    LastQuorum,
    LighthouseStatus,
    MemberFaulted,
    MemberLost,
    MemberStalled,
    MemberStarted,
    Message,
    NodeHealth,
    NodeHello,
    NodeLost,
    NodesProbed,
    Refused,
    ReplicaBeat,
    ReplicaJoin,
    ReplicaLeave,
    ReplicaWithdraw,
    Roster,
    SnapshotRequest,
    StoreLost,
    Welcome,
)
from seamarkd.common.detectors import MISSED_HEARTBEATS, NEVER_HEARD, REBOOTED
from seamarkd.common.effects import Effect, ProbeResult, Send
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.group import Group
from seamarkd.lighthouse.nodes import NodeWatch
from seamarkd.lighthouse.replicas import ReplicaGroup, ReplicaOptions

EPOCH_SHIFT = 32
ENDED_KEPT = 100
"""Number of ended jobs whose snapshots can still be asked for."""
RANK_MESSAGES = (
    AbortJob,
    Complete,
    Join,
    LastQuorum,
    MemberFaulted,
    MemberLost,
    MemberStalled,
    MemberStarted,
    Roster,
    StoreLost,
)
"""The messages that change the group of a job's ranks."""


class Lighthouse:
    """The state of a lighthouse.

    Args:
        epoch: increases with every start of the daemon, and forms the upper bits of its quorum ids.
        started: when the lighthouse began to serve, seconds.
        options: the limits for replica groups.
        nodes: the monitor of node heartbeats.
    """

    def __init__(
        self,
        epoch: int,
        started: float = 0.0,
        options: ReplicaOptions | None = None,
        nodes: NodeWatch | None = None,
    ) -> None:
        self.epoch = epoch
        self.nodes = nodes or NodeWatch()
        self.groups: dict[str, Group] = {}
        self.replicas: dict[str, ReplicaGroup] = {}
        self._options = options or ReplicaOptions()
        # At the first start, no replica group can have known an earlier lighthouse.
        self._settles_at = started + (self._options.heartbeat_timeout if epoch > 1 else 0.0)
        self._events: dict[str, EventLog] = {}
        self._ended: dict[str, None] = {}
        """The jobs that the coordinator has ended, oldest first."""
        self._quorum_floor = epoch << EPOCH_SHIFT
        self._event_floor = 0
        """The highest event number of any evicted job.

        New event logs start above it, so that a reused job name never repeats an event number within an epoch.
        """
        self._handlers: dict[type[Message], Callable[[float, bytes, Any], list[Effect]]] = {
            NodeHello: self._hello,
            NodeLost: self._node_lost,
            NodesProbed: self._others_probed,
            Beat: self._beat,
            Roster: self._roster,
            JobEnded: self._job_ended,
            MemberStarted: self._report,
            MemberLost: self._report,
            StoreLost: self._report,
            LastQuorum: self._report,
            MemberFaulted: self._faulted,
            MemberStalled: self._stalled,
            Join: self._request,
            Complete: self._request,
            SnapshotRequest: self._snapshot,
            ReplicaBeat: self._replica_beat,
            ReplicaJoin: self._replica_join,
            ReplicaLeave: self._replica_leave,
            ReplicaWithdraw: self._replica_withdraw,
            ForgetNode: self._forget_node,
            InjectFailure: self._inject,
            AbortJob: self._abort,
        }

    def handle(self, now: float, route: bytes, message: Message) -> list[Effect]:
        """Dispatches a message from the peer with the ZeroMQ routing id ``route``, and returns the effects."""
        handler = self._handlers.get(type(message))
        if handler is None:
            sentence = f"{type(message).__name__} is not for a lighthouse"
            return [Send(route, Refused(getattr(message, "request", 0), "BAD_REQUEST", sentence))]
        return handler(now, route, message)

    def foreign(self, node: str, message: Message) -> bool:
        """Returns whether a message concerns a worker, store or job that its sender is not involved in.

        Args:
            node: the node whose key the sender has; empty for a client, which has no part in jobs of a coordinator.
            message: the message, which names no other node.
        """
        if isinstance(message, InjectFailure):
            of_ranks = self.groups.get(message.job)
            return of_ranks is not None and not of_ranks.has_part(node)
        if not isinstance(message, RANK_MESSAGES):
            return False
        group = self.groups.get(message.job)
        if not node:
            return group is not None and bool(group.quorum.submission) and message.job not in self._ended
        if isinstance(message, MemberLost) and self._manages_elsewhere(message.incarnation, node):
            return True
        if group is None:
            return False
        # An agent may hear of a roster before the lighthouse does, and then repeats its report.
        heard = (getattr(message, "generation", -1), getattr(message, "placement", 0))
        if group.saw_all_rosters and heard <= group.roster and not group.has_part(node):
            return True
        match message:
            case Join() | Complete() | MemberFaulted() | MemberStalled() | MemberStarted() | MemberLost():
                return group.is_elsewhere(message.member, message.incarnation, node)
            case StoreLost():
                return group.store_is_elsewhere(node)
            case _:
                return False

    def _manages_elsewhere(self, incarnation: str, node: str) -> bool:
        """Whether this process runs on another node, and may contain managers of replica groups."""
        groups = self.groups.values() if self.replicas else ()
        return any(group.runs_elsewhere(incarnation, node) for group in groups)

    @property
    def waits(self) -> bool:
        """Whether a timeout may be pending for some member, so that ``tick`` must be called frequently."""
        return bool(self.replicas) or any(group.waits for group in self.groups.values())

    def tick(self, now: float) -> list[Effect]:
        """Processes expired deadlines: lost nodes, join timeouts, hangs and silent replica groups."""
        for name in self.nodes.silent_draining(now):
            if not any(group.needs(name) for group in self.groups.values()):
                self.nodes.forget(name)
        effects, lost = self.nodes.tick(now)
        for node in lost:
            evidence = "its host refuses connections to the agent" if node in self.nodes.refusing else ""
            for group in self.groups.values():
                effects += group.node_lost(now, node, MISSED_HEARTBEATS, evidence)
        for group in self.groups.values():
            for node in self.nodes.surely_absent(group.missing_nodes(now)):
                effects += group.node_lost(now, node, NEVER_HEARD)
            if group.waits:
                effects += group.tick(now)
            effects += group.failures.find_hang(now)
        for job, replicas in list(self.replicas.items()):
            effects += replicas.tick(now)
            if replicas.empty:
                del self.replicas[job]
                self._quorum_floor = max(self._quorum_floor, replicas.quorum_id)
                self._forget_events(job)
        return effects

    def late(self, now: float, seconds: float) -> None:
        """Extends all heartbeat deadlines by ``seconds``, because the lighthouse's own event loop was delayed."""
        self.nodes.late(seconds)
        for replicas in self.replicas.values():
            replicas.members.excuse(now, seconds)

    def member_probed(self, now: float, job: str, member: str, incarnation: str, result: ProbeResult) -> list[Effect]:
        """Handles the result of a connection probe to a replica group's manager."""
        replicas = self.replicas.get(job)
        return replicas.probed(now, member, incarnation, result) if replicas else []

    def probed(self, node: str, incarnation: str, result: ProbeResult) -> None:
        """Records the result of a connection probe to a node's agent."""
        self.nodes.probed(node, incarnation, result)

    def event_beat(self) -> EventBeat:
        """The latest event number of each job, and what its members wait for."""
        latest = {job: events.sequence for job, events in self._events.items()}
        shown = {job: group.quorum.stalls.shown for job, group in self.groups.items()}
        stalled = {job: wait for job, wait in shown.items() if wait is not None}
        return EventBeat(self.epoch, latest, self._waiting(), stalled)

    def _waiting(self) -> dict[str, str]:
        return {job: group.quorum.reason for job, group in self.groups.items() if group.waits}

    def status(self, now: float, request: int) -> LighthouseStatus:
        """Builds the reply to a status request. ``LighthouseShell`` fills in process details such as the pid."""
        return LighthouseStatus(
            request=request,
            epoch=self.epoch,
            software="",
            pid=0,
            uptime=0.0,
            sentence=self.nodes.sentence,
            nodes=[
                NodeHealth(node.name, max(0.0, now - node.last_beat), node.verdict)
                for node in self.nodes.nodes.values()
            ],
            waiting=self._waiting(),
            groups=[
                *(group.status(now) for group in self.groups.values()),
                *(group.status(now) for group in self.replicas.values()),
            ],
            dropped={},
            beat_interval=self.nodes.beat_interval,
            lateness=0.0,
            wall_clock=-1.0,
        )

    # --- handlers ------------------------------------------------------------------------------------------

    def _hello(self, now: float, route: bytes, hello: NodeHello) -> list[Effect]:
        if self.nodes.is_taken(now, hello):
            return []
        self.nodes.hello(now, route, hello)
        effects: list[Effect] = [Send(route, Welcome(self.epoch, self.nodes.beat_interval))]
        for group in self.groups.values():
            effects += group.failures.node_returned(now, hello.node)
        return effects

    def _node_lost(self, now: float, route: bytes, report: NodeLost) -> list[Effect]:
        group = self.groups.get(report.job)
        if group is None or not (report.rebooted or self.nodes.last_beat(report.node) is None):
            return []
        group.quorum.store_ended = group.quorum.store_ended or report.store_ended
        return group.node_lost(now, report.node, REBOOTED if report.rebooted else NEVER_HEARD)

    def _others_probed(self, now: float, route: bytes, report: NodesProbed) -> list[Effect]:
        self.nodes.probed_by_others(report)
        return []

    def _beat(self, now: float, route: bytes, beat: Beat) -> list[Effect]:
        known = self.nodes.beat(now, beat.node, beat.incarnation, route)
        if known and self.nodes.lengthen_interval(beat.node):
            return [Send(route, Welcome(self.epoch, self.nodes.beat_interval))]
        if known and beat.sequence % ANSWER_EVERY:
            return []
        return [Send(route, BeatAnswer(self.epoch, beat.sequence, known))]

    def _roster(self, now: float, route: bytes, roster: Roster) -> list[Effect]:
        group = self.groups.get(roster.job)
        if group is not None and group.session.done and not roster.submission and not roster.running:
            sentence = f"job {roster.job} has ended on this lighthouse: set SEAMARK_JOB to a new name for a new job"
            return [Send(route, Refused(roster.request, "NAME_TAKEN", sentence, roster.job))]
        if group is None or group.quorum.submission != roster.submission:
            # Above the ids of an earlier job of this name: an id never stands for two lists of members.
            floor = max(self._quorum_floor, group.session.quorum_id if group else 0)
            self._ended.pop(roster.job, None)
            events = self._log(roster.job)
            if group is not None:
                events.forget()
            group = self.groups[roster.job] = Group(roster.job, RANKS, events, floor, self.nodes.last_beat)
        effects = [*group.set_roster(now, roster), Send(route, Acknowledged(roster.request))]
        return [*effects, Send(route, JobAborted(roster.job, group.aborted))] if group.aborted else effects

    def _job_ended(self, now: float, route: bytes, report: JobEnded) -> list[Effect]:
        group = self.groups.get(report.job)
        if group is None or group.quorum.submission != report.submission:
            return []
        group.end()
        self._ended[report.job] = None
        for job in list(self._ended)[:-ENDED_KEPT]:
            del self._ended[job]
            self._quorum_floor = max(self._quorum_floor, self.groups.pop(job).session.quorum_id)
            self._forget_events(job)
        return []

    def _forget_events(self, job: str) -> None:
        """Forgets the events of a job that has no group left."""
        if job not in self.groups and job not in self.replicas:
            self._event_floor = max(self._event_floor, self._events.pop(job).sequence)

    def _report(
        self, now: float, route: bytes, report: MemberStarted | MemberLost | StoreLost | LastQuorum
    ) -> list[Effect]:
        effects: list[Effect] = []
        if isinstance(report, MemberLost):
            for replicas in self.replicas.values():
                effects += replicas.process_lost(now, report.incarnation, report.cause, report.detector)
        group = self.groups.get(report.job)
        if group is None:
            return [*effects, Send(route, _unknown_job(report.request, report.job))]
        if group.recovering and isinstance(report, MemberLost | StoreLost):
            # Without an acknowledgement the agent repeats the report, also to the next lighthouse.
            group.defer(report)
            return effects
        if isinstance(report, MemberStarted) and (report.generation, report.placement) > group.roster:
            # The agent has this roster already. It repeats the report until the lighthouse has the roster too.
            return effects
        match report:
            case MemberStarted():
                effects += group.started(now, report)
            case MemberLost():
                effects += group.failures.lost(now, report)
            case StoreLost():
                effects += group.failures.store_lost(now, report)
            case LastQuorum():
                effects += group.recover(now, report)
        return [*effects, Send(route, Acknowledged(report.request))]

    def _faulted(self, now: float, route: bytes, report: MemberFaulted) -> list[Effect]:
        group = self.groups.get(report.job)
        return group.failures.faulted(now, report) if group else []

    def _stalled(self, now: float, route: bytes, report: MemberStalled) -> list[Effect]:
        group = self.groups.get(report.job)
        if group is not None:
            group.failures.stalled(now, report)
        return []

    def _request(self, now: float, route: bytes, request: Join | Complete) -> list[Effect]:
        group = self.groups.get(request.job)
        if group is None or request.group != group.name:
            return [Send(route, _unknown_job(request.request, request.job, request.member))]
        if group.aborted:
            return [Send(route, JobAborted(request.job, group.aborted))]
        if isinstance(request, Join):
            return group.join(now, route, request)
        return group.complete(now, route, request)

    def _abort(self, now: float, route: bytes, request: AbortJob) -> list[Effect]:
        """Handles a worker's request to abort a job that has no coordinator.

        All of the job's nodes are notified, and later requests get the same notification.
        """
        group = self.groups.get(request.job)
        if group is None or group.aborted:
            return []
        group.aborted = f"{request.member}: {request.reason}"
        routes = [node.route for name, node in self.nodes.nodes.items() if name in group.membership.nodes]
        return [Send(to, JobAborted(request.job, group.aborted)) for to in routes]

    def _snapshot(self, now: float, route: bytes, request: SnapshotRequest) -> list[Effect]:
        group, replicas = self.groups.get(request.job), self.replicas.get(request.job)
        events = self._events.get(request.job)
        if events is None:
            return [Send(route, _unknown_job(request.request, request.job))]
        snapshot = events.snapshot(
            request.request,
            completed=group is not None and group.session.done,
            reason=group.quorum.reason if group else replicas.reason if replicas else "",
            groups=[part.status(now) for part in (group, replicas) if part is not None],
        )
        return [Send(route, snapshot)]

    def _log(self, job: str) -> EventLog:
        return self._events.setdefault(job, EventLog(job, self.epoch, self._event_floor))

    # --- replica groups ------------------------------------------------------------------------------------

    def _replica_group(self, job: str) -> ReplicaGroup:
        group = self.replicas.get(job)
        if group is None:
            group = self.replicas[job] = ReplicaGroup(
                job, self._log(job), self._quorum_floor, self._settles_at, self._options
            )
        return group

    def _replica_beat(self, now: float, route: bytes, beat: ReplicaBeat) -> list[Effect]:
        return self._replica_group(beat.job).beat(now, route, beat)

    def _replica_join(self, now: float, route: bytes, request: ReplicaJoin) -> list[Effect]:
        return self._replica_group(request.job).join(now, route, request)

    def _replica_leave(self, now: float, route: bytes, request: ReplicaLeave) -> list[Effect]:
        group = self.replicas.get(request.job)
        return group.leave(now, route, request) if group else [Send(route, Acknowledged(request.request))]

    def _replica_withdraw(self, now: float, route: bytes, request: ReplicaWithdraw) -> list[Effect]:
        group = self.replicas.get(request.job)
        return group.withdraw(now, route, request) if group else [Send(route, Acknowledged(request.request))]

    def _forget_node(self, now: float, route: bytes, request: ForgetNode) -> list[Effect]:
        """Declares a silent node lost at an operator's request.

        This also works while too many nodes are silent for the lighthouse to decide on its own.
        """
        if self.nodes.beats(now, request.node):
            sentence = f"node {request.node} still sends heartbeats to the lighthouse"
            return [Send(route, Refused(request.request, "BAD_REQUEST", sentence))]
        detector = NEVER_HEARD if self.nodes.last_beat(request.node) is None else MISSED_HEARTBEATS
        self.nodes.forget(request.node)
        effects: list[Effect] = []
        for group in self.groups.values():
            effects += group.node_lost(now, request.node, detector, "an operator has said so")
        return [*effects, Send(route, Acknowledged(request.request))]

    def _inject(self, now: float, route: bytes, request: InjectFailure) -> list[Effect]:
        ranks, replicas = self.groups.get(request.job), self.replicas.get(request.job)
        group = (ranks.failures if ranks else None) if request.group == RANKS else replicas
        if group is None:
            return [Send(route, _unknown_job(request.request, request.job))]
        effects = group.inject(now, request.member)
        if effects is None:
            sentence = f"{request.member} is not a live member of group {request.group} of job {request.job}"
            return [Send(route, Refused(request.request, "UNKNOWN_MEMBER", sentence, request.job, request.member))]
        return [*effects, Send(route, Acknowledged(request.request))]


def _unknown_job(request: int, job: str, member: str = "") -> Refused:
    return Refused(request, "UNKNOWN_JOB", f"this lighthouse has no roster of job {job} yet", job, member)
