"""The agent's core: takes messages of workers and daemons, and returns effects.

Each message goes to the rules that it concerns. The core uses no sockets, processes or clocks.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from seamark._base.environment import PLAIN_LOOP_ROUTE
from seamark._protocol.messages import (
    AbortJob,
    Acknowledged,
    BeatAnswer,
    Cause,
    Complete,
    Completed,
    DrainNode,
    Join,
    KeepWarm,
    ListLogs,
    MemberFaulted,
    MemberStuck,
    Message,
    PrepareJob,
    ProbeNodes,
    QuorumAnswer,
    QuorumReset,
    RankLaunched,
    RankReport,
    ReadLog,
    Refused,
    ReportFailure,
    Roster,
    ShardAnswer,
    ShardRequest,
    ShardsPage,
    ShardsRequest,
    SharedState,
    SignalJob,
    SnapshotRequest,
    StopWorkers,
    Timeline,
    WarmOrder,
    Welcome,
    WorkerHello,
    WorkerRegistered,
)
from seamarkd.agent.rules.effects import (
    AnswerLogs,
    Effect,
    EndWorker,
    Probe,
    Remember,
    SignalWorker,
    StartStore,
    StartWorker,
    StopJobHere,
    ToCoordinator,
    ToLighthouse,
    ToWorker,
    WatchWorker,
)
from seamarkd.agent.rules.reports import Reports
from seamarkd.agent.rules.sessions import Sessions
from seamarkd.agent.rules.signals import Signals
from seamarkd.agent.rules.spares import Spares
from seamarkd.agent.rules.state import Job, Node, ProcessId, Worker
from seamarkd.agent.rules.stops import Stops
from seamarkd.agent.rules.stores import Stores
from seamarkd.agent.rules.waiting import Waiting
from seamarkd.agent.rules.workers import Workers


class Agent:
    """The rules of one node's agent.

    Args:
        node: the node's name.
        new_incarnation: returns a new random id.
        has_coordinator: False for a job without a coordinator: reports to it are not repeated.
    """

    def __init__(self, node: str, new_incarnation: Callable[[], str], *, has_coordinator: bool = True) -> None:
        self.node = Node(node, new_incarnation)
        self.reports = Reports(has_coordinator=has_coordinator)
        self.stops = Stops(self.node)
        self.stores = Stores(self.node, self.reports, self.stops)
        self.workers = Workers(self.node, self.reports, self.stops, self.stores)
        self.spares = Spares(self.node, self.stops)
        self.sessions = Sessions(self.node)
        self.signals = Signals(self.node)
        self.waiting = Waiting(self.node)

    # --- the coordinator -----------------------------------------------------------------------------------

    def from_coordinator(self, now: float, message: Message) -> list[Effect]:
        """Handles a message from the coordinator."""
        match message:
            case Acknowledged():
                return self.answered(message.request)
            case BeatAnswer():
                return self.waiting.heard(now, message.waiting)
            case PrepareJob():
                return [*self.spares.take(message.spec), *self.stores.prepare(message)]
            case Roster():
                return [*self.spares.take(message.spec), *self.workers.roster(now, message)]
            case StopWorkers():
                return self.stops.ordered(message)
            case Welcome():
                return self.spares.welcomed()
            case KeepWarm():
                return self.spares.keep_warm(message)
            case WarmOrder():
                return self.spares.ordered(now, message)
            case SignalJob():
                return self.signals.give(message)
            case DrainNode():
                return self.spares.undrain() if message.undo else self.spares.drain(now, message.reason)
            case ProbeNodes():
                return [Probe(message.request, message.addresses, ToCoordinator)]
            case ListLogs() | ReadLog():
                return [AnswerLogs(message)]
            case ShardAnswer() | ShardsPage():
                return [ToWorker(message.consumer, message)]
            case Refused(incarnation=consumer) if consumer:
                return [ToWorker(consumer, message)]
            case _:
                pass
        return []

    def answered(self, request: int) -> list[Effect]:
        """Handles a daemon's acknowledgement of the report numbered ``request``."""
        report = self.reports.acknowledged(request)
        return [*report.then, *self.workers.exit_acknowledged(report.effect.message)] if report is not None else []

    def welcomed(self, now: float) -> list[Effect]:
        """Reports the running workers to a coordinator that has restarted or has just registered this agent."""
        # An exit may be the cause of a restart, which could be over before the report is repeated.
        effects: list[Effect] = [ToCoordinator(one) for one in self.reports.exits().values() if not one.replacement]
        for job in self.node.jobs.values():
            for worker in job.workers.values():
                if worker.process.pid:
                    effects.append(self.workers.report_started(now, job.name, worker))
                if worker.wrapped:
                    effects.append(ToCoordinator(WorkerRegistered(job.name, worker.member, worker.incarnation)))
        return effects

    def tell_jobs(self) -> list[Effect]:
        """Sends all rosters to a coordinator that was restored from a backup, which may predate this node's jobs."""
        return [
            ToCoordinator(told)
            for job in self.node.jobs.values()
            if not job.ended and (told := _present_roster(job)) is not None
        ]

    def stopped(self, now: float, job_name: str, *, final: bool) -> list[Effect]:
        """Handles the completion of a job's stop. With ``final``, its store and fork server have stopped too."""
        done, deferred = self.stops.stopped(job_name, final=final)
        return [*done, *(self.from_coordinator(now, deferred) if deferred is not None else [])]

    # --- the lighthouse ------------------------------------------------------------------------------------

    def from_lighthouse(self, now: float, message: Message) -> list[Effect]:
        """Handles a message from the lighthouse; answers to workers are passed on."""
        match message:
            case Acknowledged():
                return self.answered(message.request)
            case QuorumReset():
                return [ToWorker(recipient.incarnation, message) for recipient in message.recipients]
            case QuorumAnswer():
                # The record comes first: after a restart the agent must know of each iteration that workers have begun.
                return [
                    *self.sessions.quorum(message),
                    *(ToWorker(recipient.incarnation, message) for recipient in message.recipients),
                ]
            case Completed():
                return self.sessions.completed(message)
            case Refused(member=member) if member:
                return self.sessions.refused(message)
            case ProbeNodes():
                return [Probe(message.request, message.addresses, ToLighthouse)]
            case _:
                pass
        return []

    def registered(self, now: float) -> list[Effect]:
        """Resends quorums, losses and workers to a lighthouse that has restarted or has just registered this agent."""
        effects = self.reports.forget_lighthouse()
        for job in self.node.jobs.values():
            if job.roster is None:
                continue
            quorum = job.quorum or self.workers.no_quorum(job.name, job.roster.generation)
            for message in (quorum, *job.losses, job.store_loss):
                if message is None:
                    continue
                report = ToLighthouse(replace(message, request=self.reports.next_request()))
                effects.append(self.reports.send(now, report))
            effects += [self.workers.announce(now, job, worker) for worker in job.workers.values() if not worker.lost]
        return effects

    # --- the workers ---------------------------------------------------------------------------------------

    def from_worker(self, now: float, incarnation: str, message: Message) -> list[Effect]:
        """Handles a message from a worker; most are passed on to a daemon."""
        match message:
            case WorkerHello():
                return self._greeted(incarnation, message)
            case Join() | Complete():
                # An agent that was killed may have taken the worker's greeting with it.
                return [*self.wrapped(message.job, incarnation), ToLighthouse(message)]
            case MemberFaulted() | SnapshotRequest():
                return [ToLighthouse(message)]
            case MemberStuck():
                return self.workers.stuck(now, incarnation, message)
            case RankReport() | AbortJob():
                return [ToCoordinator(message), ToWorker(incarnation, Acknowledged(0))]
            case RankLaunched():
                # The rank waits for the answer, so that it is watched before its first step.
                is_ours = self.node.find(message.job, message.incarnation) is not None
                watch = [WatchWorker(message.job, message.incarnation)] if is_ours else []
                return [*watch, ToWorker(incarnation, Acknowledged(0))]
            case SharedState():
                return [ToCoordinator(message)]
            case Timeline():
                if message.whereabouts is not None:
                    self.sessions.explain(incarnation.partition(PLAIN_LOOP_ROUTE)[0], message.ended_iteration)
                return [ToCoordinator(message)]
            case ShardRequest() | ShardsRequest() | ReportFailure():
                return self._about_shards(incarnation, message)
            case _:
                sentence = f"{type(message).__name__} is not a worker's message"
                return [ToWorker(incarnation, Refused(0, "BAD_REQUEST", sentence))]

    def _greeted(self, incarnation: str, hello: WorkerHello) -> list[Effect]:
        """Handles a ``WorkerHello``, accepting only workers that this agent started."""
        found = self.node.find(hello.job, hello.incarnation)
        if found is None or incarnation != hello.incarnation or found[1].member != hello.member:
            sentence = _not_ours(hello.member, hello.incarnation)
            return [ToWorker(incarnation, Refused(0, "UNKNOWN_MEMBER", sentence, hello.job, hello.member))]
        wrapped = self.wrapped(hello.job, incarnation) if hello.wrapped else []
        return [*wrapped, WatchWorker(hello.job, incarnation), ToWorker(incarnation, Welcome(0))]

    def wrapped(self, job_name: str, incarnation: str) -> list[Effect]:
        """Records that a worker has entered ``seamark.Wrapper``, so that it receives the job's failure events."""
        found = self.node.find(job_name, incarnation)
        if found is None or found[1].wrapped:
            return []
        job, worker = found
        worker.wrapped = True
        job.wrapped = True
        return [Remember(job_name), ToCoordinator(WorkerRegistered(job_name, worker.member, incarnation))]

    def _about_shards(self, route: str, message: ShardRequest | ShardsRequest | ReportFailure) -> list[Effect]:
        """Forwards a data shard message to the coordinator, if it comes from a correctly identified local worker."""
        incarnation, _, consumer = route.partition("#")
        named = message.incarnation if isinstance(message, ReportFailure) else message.consumer
        sender = route if consumer and not isinstance(message, ReportFailure) else incarnation
        if self.node.find(message.job, incarnation) is not None and named == sender:
            return [ToCoordinator(message)]
        if isinstance(message, ShardRequest):
            why = _not_ours(message.member, incarnation)
            answer = ShardAnswer(message.request, message.job, message.consumer, "refused", reason=why)
            return [ToWorker(route, answer)]
        return []

    # --- after a restart of the agent ----------------------------------------------------------------------

    def adopt(
        self, now: float, job: Job, known: Mapping[str, tuple[ProcessId, float]], *, stopping: bool = False
    ) -> list[Effect]:
        """Takes over a job from an earlier run of this agent.

        Args:
            now: the monotonic time in seconds.
            job: the job's record.
            known: the incarnations that the job's fork server knows, alive or ended, with their process and when it was
                started. ``exited`` reports the ended ones.
            stopping: this agent was told to stop the job, and is doing so.
        """
        self.node.jobs[job.name] = job
        if job.warm and job.stopping is None:
            return self.spares.recovered(job.name)
        # The keeper may have reported an exit while the agent was asking it.
        reporting = self.reports.exits()
        again = {incarnation: worker for incarnation, worker in job.exited.items() if incarnation not in reporting}
        job.workers |= again
        job.exited = {incarnation: worker for incarnation, worker in job.exited.items() if incarnation not in again}
        effects: list[Effect] = []
        for worker in list(job.workers.values()):
            worker.process, worker.forked_at = known.get(worker.incarnation, (worker.process, worker.forked_at))
            if worker.end_ordered:
                effects += self._end_again(job, worker, there=worker.incarnation in known)
            elif worker.lost:
                continue
            elif worker.incarnation not in known:
                effects += self._start_again(now, job, worker)
            elif self.node.is_leaving(job.name):
                effects.append(EndWorker(job.name, worker.incarnation, self.node.grace_of(job.name)))
        if job.store_incarnation and not job.store.port and job.store_incarnation not in known:
            effects.append(StartStore(job.name, job.store_incarnation, job.spec.master_port))
        if job.stopping is not None and not stopping:
            order = job.stopping
            effects.append(StopJobHere(job.name, order.generation, order.grace, order.final))
        return effects

    def _end_again(self, job: Job, worker: Worker, *, there: bool) -> list[Effect]:
        """Kills a worker that the previous agent was told to terminate, in case that agent died before doing so."""
        if not there:
            del job.workers[worker.incarnation]
        elif job.stopping is None:
            return [SignalWorker(job.name, worker.member, worker.incarnation, signal.SIGKILL)]
        return []

    def _start_again(self, now: float, job: Job, worker: Worker) -> list[Effect]:
        """Starts a worker that the previous agent died before starting, or reports it lost if the node is draining."""
        if not self.node.draining:
            return [StartWorker(job.name, worker.member, worker.incarnation)]
        del job.workers[worker.incarnation]
        return self.workers.lose(now, job, worker, Cause(kind="node"), now, "drain")


def _present_roster(job: Job) -> Roster | None:
    """The job's roster with what has changed since the coordinator sent it; None if there was none."""
    if job.roster is None:
        return None
    # A restarted store keeps its address. One with another address was started for a move, and is not in use.
    is_in_use = (job.store.host, job.store.port) == (job.roster.store.host, job.roster.store.port)
    return replace(
        job.roster,
        request=0,
        store=job.store if is_in_use else job.roster.store,
        base_iteration=max(job.roster.base_iteration, job.quorum.iteration if job.quorum else -1),
        allowance=job.allowance,
        running=True,
        present=sorted({worker.member for worker in (*job.workers.values(), *job.exited.values())}),
    )


def _not_ours(member: str, incarnation: str) -> str:
    return f"{member} ({incarnation}) is not a worker that this agent started"
