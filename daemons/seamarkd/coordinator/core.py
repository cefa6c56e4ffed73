"""The coordinator as a state machine: which workers belong to each job, and how each job ends.

It owns rosters, generations and restart budgets. An agent replaces a single worker by itself, within an allowance. The
coordinator decides on a restart of all workers and on the end of the job. This code is pure: it gets messages and the
time, and returns effects. ``Persist`` comes before the messages that depend on it, and the shell keeps that order.

Each file has one duty. ``cluster.py`` is what they share.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable
from typing import Any

from msgspec.structs import replace

from seamark._protocol.messages import (
    IS_UNHEARD,
    AbortJob,
    Acknowledged,
    Beat,
    CheckpointShard,
    CompleteShard,
    CoordinatorStatus,
    DecisionsRequest,
    DrainNode,
    FailShard,
    FollowJob,
    ForgetNode,
    HeadStatus,
    Incident,
    IncidentsRequest,
    JobCode,
    JobImports,
    JobProgress,
    JobSignalled,
    LeaseShard,
    ListLogs,
    LogList,
    LogPiece,
    Message,
    NodeEventsRequest,
    NodeHello,
    NodeLeft,
    NodeRefusals,
    NodesProbed,
    OpenShards,
    PaceRequest,
    PrepareFailed,
    RankReport,
    ReadLog,
    Refused,
    ReleaseShard,
    ReportFailure,
    Roster,
    SharedState,
    SignalJob,
    StopJob,
    StoreReady,
    SubmissionRequest,
    SubmitJob,
    Timeline,
    WarmReport,
    WorkerExited,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.found_states import states_found
from seamarkd.coordinator.handlers.inventory import Inventory
from seamarkd.coordinator.handlers.job_code import CodeReports
from seamarkd.coordinator.handlers.lifecycle import CopyResults, Lifecycle
from seamarkd.coordinator.handlers.lighthouse_events import LighthouseEvents
from seamarkd.coordinator.handlers.log_requests import LogRequests
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.nodes import Nodes
from seamarkd.coordinator.handlers.pace import Paces
from seamarkd.coordinator.handlers.quarantine import Quarantine
from seamarkd.coordinator.handlers.rank_reports import RankReports
from seamarkd.coordinator.handlers.reachability import Reachability
from seamarkd.coordinator.handlers.shard_requests import ShardRequests
from seamarkd.coordinator.handlers.signals import Signals
from seamarkd.coordinator.handlers.silent_hosts import SilentHosts
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.handlers.unseen_losses import UnseenLosses
from seamarkd.coordinator.handlers.user_requests import UserRequests
from seamarkd.coordinator.handlers.waits import Waits
from seamarkd.coordinator.handlers.worker_reports import WorkerReports
from seamarkd.coordinator.model.cluster import NODE_SILENT, STOP_GRACE, SUSPENDED, Cluster
from seamarkd.coordinator.model.effects import Effect, persist_and_answer
from seamarkd.coordinator.model.jobs.job import Job, uses_node
from seamarkd.coordinator.model.jobs.record import JobRecord, restored
from seamarkd.coordinator.model.nodes.gpus import note_sharing
from seamarkd.coordinator.model.training.accounts import Accounts
from seamarkd.coordinator.shards.records import SavedShards

LEASE_TIMEOUT = 60.0
"""Seconds without a heartbeat after which a node's leases end, even if the lighthouse has not reported its loss."""
SILENT = 1.0
"""Seconds without a heartbeat after which a node counts as silent. Nodes send one every half second."""
LATE = 5.0
"""A gap between two ticks longer than this many seconds means that this daemon or its host was paused."""

BLOCKED_GRACE = 2.0
"""Seconds that the ranks of a job with snapshots have to end, if it is stopped while it waits for a silent node."""


class Coordinator:
    """The coordinator's state machine, which dispatches messages to handlers and returns their effects.

    Args:
        epoch: rises with each start of the daemon; the upper half of its request numbers.
        rng: draws the jitter of back-offs.

    Attributes:
        cluster: the shared state.
        history: the states of all nodes, also of lost ones. The shell keeps it in the database.
        quarantine: takes bad hosts out of use.
        jobs, nodes: aliases of ``cluster.jobs`` and ``cluster.nodes``.
        accounts: what the ranks do with their time. The shell keeps it in the database.
        begin: (now, route, request, earlier) begins a job after ``LoadPreviousRun``.
        copied: (now, result) handles the result of a copy of a job's database.
        inventory: the jobs that a restored coordinator has to ask about.
    """

    def __init__(self, epoch: int, rng: random.Random | None = None) -> None:
        cluster = self.cluster = Cluster(epoch)
        self.jobs, self.nodes = cluster.jobs, cluster.nodes
        history = self.history = NodeHistory(cluster)
        self._ticked_at = self._awake_since = 0.0
        shards = self._shards = ShardRequests(
            epoch, cluster.jobs, cluster.nodes, rng or random.Random(), lambda: cluster.unix_offset
        )
        lifecycle = self._lifecycle = Lifecycle(cluster, shards, history)
        stores = self._stores = TcpStores(cluster)
        failures = self._failures = Failures(cluster, shards, lifecycle)
        nodes = self._nodes = Nodes(cluster, shards, failures, lifecycle, stores, history)
        quarantine = self.quarantine = Quarantine(cluster, history, failures, stores, nodes.drain)
        workers = WorkerReports(cluster, shards, failures, lifecycle, quarantine)
        users = UserRequests(cluster, shards, lifecycle, history)
        signals = Signals(cluster)
        paces = self._paces = Paces(cluster, quarantine.leave)
        silent_hosts = self._silent_hosts = SilentHosts(cluster, failures, lifecycle, stores, history)
        logs = LogRequests(cluster, history)
        copies = self._copies = CopyResults(cluster, lifecycle)
        reachability = self._reachability = Reachability(cluster, failures, stores)
        waits = self._waits = Waits(cluster, failures, silent_hosts, reachability)
        unseen = self._unseen_losses = UnseenLosses(cluster, failures, stores, history)
        self._events = LighthouseEvents(
            cluster, shards, failures, lifecycle, stores, history, reachability, unseen, quarantine, waits
        )
        self.accounts = Accounts()
        inventory = self.inventory = Inventory(cluster, nodes, lifecycle, self._take_over)
        self.heads: Callable[[], list[HeadStatus]] = list
        """Returns the heads of the cluster, if there are several."""
        self._users = users
        self.begin = users.begin
        self.copied = copies.handle
        self._owner_handlers: dict[type[Message], Callable[[float, bytes, Any, str], list[Effect]]] = {
            NodeHello: self._hello,
            SubmitJob: self._submit,
        }
        """Handlers that also receive the guest user who will own the new node or job."""
        self._job_requests: dict[type[Message], Callable[[float, bytes, Job, Any], list[Effect]]] = {
            FollowJob: self._follow,
            StopJob: self._stop,
            SubmissionRequest: users.submission,
            SignalJob: signals.forward,
            IncidentsRequest: users.incidents,
            DecisionsRequest: shards.decisions,
            PaceRequest: paces.answer,
            ListLogs: logs.list_logs,
            ReadLog: logs.read_log,
        }
        """Requests about a job. They are refused if it does not exist."""
        self._job_reports: dict[type[Message], Callable[[float, Job, Any], list[Effect]]] = {
            NodeLeft: self._node_left,
            StoreReady: self._store_ready,
            PrepareFailed: self._prepare_failed,
            WorkerRegistered: workers.registered,
            JobCode: CodeReports(cluster).reported,
            JobImports: nodes.spares.imports_told,
            JobProgress: lambda *report: [
                *workers.progressed(*report),
                *paces.reported(*report),
                *waits.reported(*report),
            ],
            RankReport: RankReports(cluster, quarantine, failures).reported,
            SharedState: workers.shared_state,
            AbortJob: workers.abort,
            ReportFailure: shards.failure_reported,
        }
        """Reports about a job. They are ignored if it has ended or does not exist."""
        self._handlers: dict[type[Message], Callable[[float, bytes, Any], list[Effect]]] = {
            Beat: self._beat,
            DrainNode: self._drain,
            NodeEventsRequest: users.node_events,
            ForgetNode: self._forget,
            NodeRefusals: nodes.refusals,
            WarmReport: nodes.spares.reported,
            NodesProbed: self._nodes_probed,
            Roster: inventory.told,
            JobSignalled: signals.answered,
            **dict.fromkeys((LogList, LogPiece), logs.answered),
            WorkerStarted: workers.started,
            WorkerExited: workers.exited,
            Timeline: workers.timeline,
            WorkersStopped: self._workers_stopped,
            Acknowledged: lambda now, route, message: [],
            OpenShards: self._open_shards,
            **dict.fromkeys((LeaseShard, FailShard, ReleaseShard), shards.handle),
            **dict.fromkeys((CompleteShard, CheckpointShard), self._shard_progress),
        }

    def handle(self, now: float, route: bytes, message: Message, guest: str = "") -> list[Effect]:
        """Handles a message and returns its effects.

        ``guest`` is the guest user of a shared cluster who sent it, or empty for the cluster's owner.
        """
        effects = self._handle(now, route, message, guest)
        return [*effects, *self._follow_up(now, message)]

    def from_lighthouse(self, now: float, message: Message) -> list[Effect]:
        """The effects of an answer or an event of the lighthouse."""
        if isinstance(message, PrepareFailed):
            return self.handle(now, b"", message)
        effects = self._events.handle(now, message)
        return [*effects, *self._follow_up(now, message)]

    def _follow_up(self, now: float, message: Message) -> list[Effect]:
        """Updates what depends on the state of the job that a message was about."""
        job = self.jobs.get(getattr(message, "job", ""))
        if job is None:
            return []
        effects = [*self._waits.changed(now, job), *self.cluster.settle_incidents(now, job)]
        self.accounts.look(now, job, message)
        self.quarantine.follow_trials(now)
        return effects

    def _handle(self, now: float, route: bytes, message: Message, guest: str) -> list[Effect]:
        kind, name, request = type(message), getattr(message, "job", ""), getattr(message, "request", 0)
        job = self.jobs.get(name)
        if kind in self._owner_handlers:
            return self._owner_handlers[kind](now, route, message, guest)
        if self.inventory.concerns(now, message, name):
            return self.inventory.handle(now, route, message)
        if kind in self._handlers:
            return self._handlers[kind](now, route, message)
        if kind in self._job_reports:
            return self._job_reports[kind](now, job, message) if job is not None and job.state not in ENDED else []
        if kind not in self._job_requests:
            return [Send(route, Refused(request, "BAD_REQUEST", f"{kind.__name__} is not for a coordinator"))]
        if job is None:
            return [Send(route, Refused(request, "UNKNOWN_JOB", f"there is no job named {name}", name))]
        return self._job_requests[kind](now, route, job, message)

    def foreign(self, node: str, message: Message) -> bool:
        """Whether a message of this node is about a job that does not use the node, or about another node's worker.

        A guest of a shared cluster has the name of the guest's node, and may send messages about all of the guest's
        jobs.
        """
        if isinstance(message, Roster):
            return not self.inventory.has_asked(node)
        if isinstance(message, LogList | LogPiece):
            return False  # only an answer to a question of this coordinator has an effect
        job = self.jobs.get(getattr(message, "job", ""))
        if job is None:
            return self.inventory.foreign(node, message)
        if job.origin.user and job.origin.user == node:
            return False
        process = job.processes.get(getattr(message, "member", ""))
        if process is not None and process.node and process.incarnation == getattr(message, "incarnation", ""):
            return process.node != node
        return not uses_node(job, node)

    def status(self, now: float, request: int) -> CoordinatorStatus:
        """Returns the cluster status shown to users. The shell fills in the fields about the daemon's process."""
        known = self._users.status(now, request)
        decided = [known_job for known_job in known.jobs if known_job.job not in self.inventory.jobs]
        return replace(known, jobs=[*decided, *self.inventory.statuses(now)], heads=self.heads())

    def all_silent(self, now: float, but: Collection[str]) -> bool:
        """Whether all nodes outside ``but`` have stopped sending heartbeats. False if there are no such nodes."""
        others = self.nodes.keys() - but
        return bool(others) and all(now - self.nodes[name].last_beat > SILENT for name in others)

    # --- messages that concern two parts ---------------------------------------------------------------------

    def _submit(self, now: float, route: bytes, request: SubmitJob, guest: str) -> list[Effect]:
        if self.inventory.asks(now):
            # The job may run already, under this name or submission. The user's command asks again.
            return []
        if request.spec.name in self.inventory.jobs:
            why = f"a job named {request.spec.name} may be running: see seamark status, or choose another --name"
            return [Send(route, Refused(request.request, "NAME_TAKEN", why))]
        return self._users.submit(now, route, request, guest)

    def _hello(self, now: float, route: bytes, hello: NodeHello, guest: str) -> list[Effect]:
        self._waits.node_is_heard(now, hello.node)
        effects = self._silent_hosts.introduces_itself(now, route, hello.node)
        return [*effects, *self._nodes.hello(now, route, hello, guest), *self.quarantine.checked(now, hello.node)]

    def _beat(self, now: float, route: bytes, beat: Beat) -> list[Effect]:
        self._waits.node_is_heard(now, beat.node)
        return self._nodes.beat(now, route, beat)

    def _forget(self, now: float, route: bytes, request: ForgetNode) -> list[Effect]:
        effects = self._nodes.forget(now, route, request)
        return effects if request.node in self.nodes else [*self._silent_hosts.forgotten(now, request.node), *effects]

    def _follow(self, now: float, route: bytes, job: Job, request: FollowJob) -> list[Effect]:
        return [*states_found(job, request.found), *self._users.follow(now, route, job, request)]

    def _stop(self, now: float, route: bytes, job: Job, request: StopJob) -> list[Effect]:
        if job.script.tracked and job.waits.silent_since:
            # The ranks can't finish their step without the silent node. Their fork servers save the last snapshot.
            request = replace(request, grace=min(request.grace or BLOCKED_GRACE, BLOCKED_GRACE), preempted=False)
        return self._users.stop(now, route, job, request)

    def _drain(self, now: float, route: bytes, order: DrainNode) -> list[Effect]:
        if order.undo and order.node in self.nodes:
            self.quarantine.undrained(now, order.node)
        return self._nodes.drain(now, route, order)

    def _node_left(self, now: float, job: Job, report: NodeLeft) -> list[Effect]:
        """Handles a node that starts no workers for the job, because it is draining or its host has rebooted."""
        node = self.nodes.get(report.node)
        if node is not None and node.draining:
            return self._failures.node_lost(now, job, report.node)
        return self._unseen_losses.rebooted(now, job, report.node)

    def _workers_stopped(self, now: float, route: bytes, report: WorkersStopped) -> list[Effect]:
        found = self._unseen_losses.found_empty(now, route, report) if report.unknown else []
        return [*found, *self._lifecycle.workers_stopped(now, route, report)]

    def _nodes_probed(self, now: float, route: bytes, report: NodesProbed) -> list[Effect]:
        return [*self._reachability.answered(now, route, report), *self._unseen_losses.answered(now, report)]

    def _store_ready(self, now: float, job: Job, report: StoreReady) -> list[Effect]:
        if report.request != job.ranks.request:
            return []
        if job.tcp_store.next_node and job.state == "RUNNING":
            return self._stores.ready(now, job, report)
        return self._lifecycle.store_ready(now, job, report)

    def _prepare_failed(self, now: float, job: Job, report: PrepareFailed) -> list[Effect]:
        if report.unexpected:
            return self._failures.start_interrupted(now, job, report.reason)
        if report.request != job.ranks.request:
            return []
        if job.tcp_store.next_node and job.state == "RUNNING":
            return self._stores.refused(now, job, report)
        if job.state != "STARTING":
            return []
        if report.killed:
            return self._failures.charged_restart(now, job, report.reason)
        return self._lifecycle.end(now, job, "FAILED", report.reason)

    def _shard_progress(self, now: float, route: bytes, request: CompleteShard | CheckpointShard) -> list[Effect]:
        """Handles a shard completion or checkpoint, which counts as progress for a job with independent ranks."""
        job = self.jobs.get(request.job)
        if job is None or job.shards is None or not job.spec.independent:
            return self._shards.handle(now, route, request)
        before = job.shards.progress_count
        effects = self._shards.handle(now, route, request)
        return effects if job.shards.progress_count == before else [*effects, *self._failures.progressed(now, job)]

    def _open_shards(self, now: float, route: bytes, request: OpenShards) -> list[Effect]:
        effects = self._shards.handle(now, route, request)
        job = self.jobs.get(request.job)
        if job is None or job.shards is None or not job.shards.previous.refusal or job.state in (*ENDED, "STOPPING"):
            return effects
        # A restarted rank would be refused again.
        return [*effects, *self._lifecycle.end(now, job, "FAILED", job.shards.previous.refusal)]

    # --- restart of the coordinator --------------------------------------------------------------------------

    def restore(self, now: float, records: Iterable[tuple[JobRecord, list[Incident]]]) -> None:
        """Restores the jobs from the database. It sends nothing: nodes and the lighthouse will ask."""
        self.restored_at(now)
        for kept, incidents in records:
            if kept.unconfirmed:
                self.inventory.keep(now, kept, incidents)
            if not kept.unconfirmed or kept.state in ENDED:
                self._take_over(now, kept, incidents, None)

    def _take_over(self, now: float, kept: JobRecord, incidents: list[Incident], shards: SavedShards | None) -> Job:
        """Rebuilds a job from the record of an earlier coordinator and takes control of it."""
        job = self.jobs[kept.spec.name] = restored(now, kept, incidents)
        job.ranks.request = self.cluster.next_request()
        if job.state not in ENDED:
            job.texts.begin(IS_UNHEARD)
        if job.places.placement and job.state in ("STARTING", "RUNNING"):
            # The lighthouse may not know that ranks have moved, and would refuse them. The nodes wait until it does.
            job.ranks.roster_request, job.ranks.roster_due = self.cluster.next_request(), now
        self._stores.restored(now, job)
        if job.state in ("STOPPING", "RESTARTING"):
            job.ranks.nodes_to_stop = {slot.node for slot in job.slots}
            grace = job.places.pause.grace if job.places.pause is not None else STOP_GRACE
            job.ranks.stop_deadline = now + grace + NODE_SILENT
        if shards is not None:
            self._shards.restore(now, job, shards)
        return job

    def restored_at(self, now: float) -> None:
        """Marks the end of the restore. Nodes then have ``NODE_SILENT`` seconds to register."""
        self.cluster.started_at, self.cluster.settles_at = now, now + NODE_SILENT

    def restore_shards(self, now: float, job: str, saved: SavedShards) -> None:
        """Restores the shards of a job, after the job itself."""
        if job in self.inventory.jobs:
            self.inventory.jobs[job].shards = saved
        else:
            self._shards.restore(now, self.jobs[job], saved)

    # --- shutdown of the host --------------------------------------------------------------------------------

    def suspend(self, now: float) -> list[Effect]:
        """Suspends all jobs for a host shutdown. Workers save a checkpoint, and the next coordinator restarts them."""
        self.cluster.suspended = True
        self._shards.hold = SUSPENDED
        return self._lifecycle.suspend_all(now)

    @property
    def stopping(self) -> bool:
        """Whether workers of some job are being stopped."""
        return any(job.state == "STOPPING" for job in self.jobs.values())

    # --- time ------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Effect]:
        """Repeats unanswered messages, and ends waits that take too long."""
        cluster = self.cluster
        self._silent_hosts.note_time(now)
        effects: list[Effect] = self._check_leases(now)
        effects += self._copies.tick(now)
        self.history.update(now)
        effects += self.inventory.tick(now)
        effects += self._reachability.tick(now)
        effects += self._unseen_losses.tick(now)
        effects += self.quarantine.tick(now)
        effects += self._paces.tick(now)
        gone = self._nodes.forget_silent(now)
        for job in cluster.jobs.values():
            job.followers = {route: until for route, until in job.followers.items() if until > now}
            if job.state == "PENDING" and not cluster.suspended:
                effects += self._lifecycle.start(now, job)
            if job.ranks.roster_request and now >= job.ranks.roster_due:
                effects += cluster.announce_again(now, job)
            if job.state == "STARTING":
                effects += self._silent_hosts.check_start(now, job)
            elif job.state == "RUNNING":
                effects += [*self._failures.tick(now, job), *self._lifecycle.grow(now, job)]
            effects += self._waits.tick(now, job)
            effects += self._lifecycle.start_after_pause(now, job)
            effects += self._stores.tick(now, job)
            effects += self._lifecycle.stop_waiting(now, job, gone)
            effects += cluster.settle_incidents(now, job)
            if job.incidents.unstored_timelines or job.ranks.held_answers:
                effects += persist_and_answer(job)
        self._nodes.note_waiting_jobs()
        effects += self._nodes.spares.tick(now)
        effects += [effect for job in note_sharing(cluster) for effect in cluster.notify_followers(job)]
        self.accounts.tick(now, cluster.jobs)
        return effects

    def _check_leases(self, now: float) -> list[Effect]:
        """Ends the leases on silent nodes. The lighthouse reports most losses sooner."""
        self._shards.hold = SUSPENDED if self.cluster.suspended else self.cluster.trouble
        if now - self._ticked_at > LATE:
            # This daemon was stopped, so it can't know which nodes were silent.
            self._awake_since = now
        self._ticked_at = now
        effects: list[Effect] = []
        for job in self.jobs.values():
            if job.shards is None or job.state in ENDED:
                continue
            for name in {process.node for process in job.processes.values() if process.alive}:
                known = self.cluster.nodes.get(name)
                if known is None or now - max(known.last_beat, self._awake_since) > LEASE_TIMEOUT:
                    effects += self._shards.node_lost(now, job, name, "")
        return effects + self._shards.tick(now, settled=now >= self.cluster.settles_at)

    def due(self) -> float | None:
        """When the next tick is needed, apart from the regular ones."""
        due = [job.restart.at for job in self.jobs.values() if job.restart.at and job.state == "RESTARTING"]
        return min((at for at in (self._shards.due(), *due) if at is not None), default=None)
