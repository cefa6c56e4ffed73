"""The workers of a node: which ones start, which ones end, and which ones are replaced after a failure.

Under the policy ``replace`` the agent decides alone: it reports a dying worker together with the incarnation that
replaces it, and asks no other daemon. The coordinator limits this by an allowance, which comes with the roster.
"""

from __future__ import annotations

import hashlib
import signal

from seamark._base.environment import RESTART_ALL_EXIT_CODE
from seamark._failures.backoff import SHORT_LIFE, pause
from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    OTHER_END,
    OTHER_NOTE,
    AbortJob,
    Acknowledged,
    Cause,
    LastQuorum,
    MemberFaulted,
    MemberLost,
    MemberStarted,
    MemberStuck,
    Message,
    NodeLeft,
    Note,
    RankReport,
    ReportFailure,
    Roster,
    WorkerExited,
    WorkerStarted,
)
from seamark._worker.activity.progress import InHand
from seamarkd.agent.rules.effects import (
    Effect,
    EndWorker,
    ForgetExit,
    Remember,
    SignalWorker,
    StartWorker,
    ToCoordinator,
    ToLighthouse,
)
from seamarkd.agent.rules.hang import Verdict
from seamarkd.agent.rules.reports import Reports
from seamarkd.agent.rules.state import Job, Node, ProcessId, Worker
from seamarkd.agent.rules.stops import Stops
from seamarkd.agent.rules.stores import Stores
from seamarkd.common.worker_exits import ABORT_EXIT_CODE, UNKNOWN_STATUS, discarded_cause, exit_cause


def successor(incarnation: str) -> str:
    """Derives the incarnation of a worker's replacement deterministically from the worker's own."""
    return hashlib.blake2b(incarnation.encode(), digest_size=8).hexdigest()


class Workers:
    """The rules for all workers of one node."""

    def __init__(self, node: Node, reports: Reports, stops: Stops, stores: Stores) -> None:
        self._node = node
        self._reports = reports
        self._stops = stops
        self._stores = stores

    # --- the roster: which workers belong here -------------------------------------------------------------

    def roster(self, now: float, roster: Roster) -> list[Effect]:
        """Starts and stops workers to match the coordinator's roster, which assigns members to nodes."""
        job = self._node.jobs.setdefault(roster.job, Job(roster.job, roster.spec))
        effects: list[Effect] = [ToCoordinator(Acknowledged(roster.request))]
        if job.ended or job.stopping is not None:
            self._stops.defer(job.name, roster)
            return effects
        known = job.roster
        here = any(slot.node == self._node.name for slot in roster.slots)
        same = known is not None and roster.generation == known.generation
        if known is None and _ran_before(roster, self._node.name):
            # This host has lost its power. The coordinator decides what happens to the ranks on other hosts, and tells
            # the lighthouse.
            return [*effects, ToCoordinator(NodeLeft(job.name, self._node.name))]
        if known is None and roster.running:
            # A lighthouse that was restarted, too, waits for this message from each node of the job.
            effects.append(self._reports.send(now, ToLighthouse(self.no_quorum(job.name, roster.generation))))
        if self._node.draining and here and not job.workers and same:
            effects.append(ToCoordinator(NodeLeft(job.name, self._node.name)))
        if known is not None and roster.generation <= known.generation and roster.submission == known.submission:
            job.allowance = roster.allowance
            if roster.generation == known.generation and roster.store_node != known.store_node:
                effects += self._stores.moved(job, roster)
            if roster.generation == known.generation and roster.placement > known.placement:
                effects += self._change_places(now, job, known, roster)
            return effects
        self._stores.named(job, roster)
        job.allowance = roster.allowance
        job.wrapped = False
        job.quorum = None
        job.losses.clear()
        job.store_loss = None
        for worker in job.workers.values():
            effects.append(_kill(job, worker))
        mine = [slot.member for slot in roster.slots if slot.node == self._node.name]
        return [*effects, *self._start(now, job, mine)]

    def no_quorum(self, job: str, generation: int) -> LastQuorum:
        """Tells the lighthouse that this agent has seen no quorum of the job."""
        return LastQuorum(
            request=self._reports.next_request(),
            job=job,
            generation=generation,
            quorum_id=0,
            iteration=-1,
            restarts=0,
            members=[],
            completed=False,
            node=self._node.name,
        )

    def _change_places(self, now: float, job: Job, known: Roster, roster: Roster) -> list[Effect]:
        """Applies a new placement within a generation: starts members that moved here and kills those that left."""
        job.roster = roster
        placed = {slot.member: slot.placed for slot in known.slots if slot.node == self._node.name}
        here = {slot.member: slot.placed for slot in roster.slots if slot.node == self._node.name}
        effects: list[Effect] = []
        new = {member for member, number in here.items() if number != placed.get(member)}
        for worker in list(job.workers.values()):
            if worker.end_ordered or (worker.member in here and worker.member not in new):
                continue
            if worker.member in new and not worker.lost:
                # The others went on without this member, so its old process fits in no iteration.
                cause = Cause(kind="gone", text="its node was dropped from the job and has rejoined")
                effects += self.lose(now, job, worker, cause, now, "placement")
                new -= {worker.member} if worker.replacement else set()
            effects.append(_kill(job, worker))
        coming = {worker.member for worker in job.workers.values() if not worker.end_ordered}
        return [*effects, *self._start(now, job, [member for member in here if member in new - coming])]

    def _start(self, now: float, job: Job, members: list[str]) -> list[Effect]:
        assert job.roster is not None
        if self._node.draining:
            # The coordinator does not know yet that this node drains, or has missed that its workers have left.
            refusal = ToCoordinator(NodeLeft(job.name, self._node.name))
            return [Remember(job.name), *([refusal] if members and not job.workers else [])]
        fresh = [Worker(member, self._node.new_incarnation(), job.roster.generation) for member in members]
        job.workers |= {worker.incarnation: worker for worker in fresh}
        effects: list[Effect] = [Remember(job.name)]
        for worker in fresh:
            effects.append(self.announce(now, job, worker))
            effects.append(StartWorker(job.name, worker.member, worker.incarnation))
        return effects

    def started(
        self, now: float, job_name: str, incarnation: str, process: ProcessId, forked_at: float
    ) -> list[Effect]:
        """Records and reports that the fork server has started a worker."""
        found = self._node.find(job_name, incarnation)
        if found is None:
            return []
        job, worker = found
        worker.process = process
        worker.forked_at = forked_at
        effects: list[Effect] = [Remember(job_name), self.report_started(now, job_name, worker)]
        if worker.end_ordered:
            # The order to kill it came while it was being started.
            effects.append(_kill(job, worker))
        elif self._node.is_leaving(job_name) and not worker.lost:
            # The node began to drain while it was being started.
            effects.append(EndWorker(job_name, incarnation, self._node.grace_of(job_name)))
        return effects

    def announce(self, now: float, job: Job, worker: Worker) -> Effect:
        """Tells the lighthouse to expect this worker."""
        started = MemberStarted(
            request=self._reports.next_request(),
            job=job.name,
            generation=worker.generation,
            member=worker.member,
            incarnation=worker.incarnation,
            node=self._node.name,
            placement=job.roster.placement if job.roster else 0,
        )
        return self._reports.send(now, ToLighthouse(started))

    def report_started(self, now: float, job_name: str, worker: Worker) -> Effect:
        """Tells the coordinator which process this worker is."""
        message = WorkerStarted(
            request=self._reports.next_request(),
            job=job_name,
            generation=worker.generation,
            member=worker.member,
            incarnation=worker.incarnation,
            pid=worker.process.pid,
            forked_at=worker.forked_at,
            replaces=worker.replaces,
            node=self._node.name,
        )
        return self._reports.send(now, ToCoordinator(message))

    # --- failures: which worker is lost, and what replaces it ----------------------------------------------

    def keeper_lost(self, job_name: str) -> list[Effect]:
        """Marks a job's workers as orphans after its fork server was killed. A new fork server does not know them."""
        job = self._node.jobs.get(job_name)
        if job is None:
            return []
        for worker in job.workers.values():
            worker.orphan = worker.orphan or worker.process.pid != 0
        return [Remember(job_name)]

    def dying(
        self, now: float, job_name: str, incarnation: str, how: str, at: float, *, worked: bool = True
    ) -> list[Effect]:
        """Reports a worker as lost as soon as the kernel signals its death, before the exit status is known.

        ``worked``: the worker had made progress.
        """
        found = self._node.find(job_name, incarnation)
        if found is None:
            return []
        job, worker = found
        cause = Cause(kind="hang" if worker.hang else "signal", text=worker.hang or "killed", code=cause_codes.OTHER)
        return self.lose(now, job, worker, cause, at, how, worked=worked)

    def hangs(
        self, now: float, job_name: str, incarnation: str, iteration: int, verdict: Verdict, grace: float
    ) -> list[Effect]:
        """Handles a hung worker by reporting it to the lighthouse, which can interrupt all ranks, or terminating it.

        Args:
            now: the monotonic time in seconds.
            job_name, incarnation: which worker.
            iteration: the worker's iteration.
            verdict: what to do, and why.
            grace: seconds between SIGTERM and SIGKILL.
        """
        found = self._node.find(job_name, incarnation)
        if found is None or found[1].lost or found[1].end_ordered:
            return []
        _, worker = found
        if verdict.kind == "soft":
            cause = Cause(kind="hang", text=verdict.text, code=cause_codes.OTHER)
            report = MemberFaulted(job_name, worker.member, incarnation, iteration, cause, now)
            return [ToLighthouse(report)]
        worker.hang = verdict.text
        return [EndWorker(job_name, incarnation, 0.0 if verdict.kind == "stopped" else grace)]

    def stuck(self, now: float, incarnation: str, request: MemberStuck) -> list[Effect]:
        """Kills a worker that asks to be replaced because it is blocked in a collective that can't be aborted."""
        found = self._node.find(request.job, incarnation)
        if found is None or incarnation != request.incarnation:
            return []
        job, worker = found
        cause = Cause(kind="stuck", text="blocked in a collective that could not be aborted; replaced")
        kill = SignalWorker(job.name, worker.member, incarnation, signal.SIGKILL)
        return [*self.lose(now, job, worker, cause, now, "wrapper"), kill]

    def exited(
        self,
        now: float,
        job_name: str,
        incarnation: str,
        status: int,
        at: float,
        log_path: str,
        tail: list[str],
        *,
        discarded: bool = False,
        oom_kill: bool = False,
        in_hand: InHand | None = None,
        worked: bool = True,
    ) -> list[Effect]:
        """Reports a worker's exit, and schedules a replacement if the worker failed and the policy allows it.

        Args:
            now: the monotonic time in seconds.
            job_name, incarnation: which worker.
            status: its exit code, or minus the signal.
            at: when it ended.
            log_path, tail: its log, and the last lines of it.
            discarded: the rank assignment had dropped it.
            oom_kill: the kernel has killed a process of this node for lack of memory since the last exit.
            in_hand: the batch of a data set that it was working on.
            worked: it had made progress.
        """
        found = self._node.find(job_name, incarnation)
        if found is None:
            return []
        job, worker = found
        del job.workers[incarnation]
        worker.status = status
        if status == 0 and not worker.wrapped and not self._node.is_leaving(job_name):
            # On a node that drains, a worker ends with 0 because it was asked to.
            worker.completed = True
        effects: list[Effect] = []
        if not (status in (0, UNKNOWN_STATUS) and worker.completed):
            cause = discarded_cause(status) if discarded else exit_cause(status, tail, oom_kill=oom_kill)
            if worker.hang:
                cause = Cause("hang", cause.status, f"{worker.hang}; {cause.text}", code=cause_codes.OTHER)
            effects = self.lose(now, job, worker, cause, at, "exit status", worked=worked)
        message = WorkerExited(
            request=self._reports.next_request(),
            job=job_name,
            generation=worker.generation,
            member=worker.member,
            incarnation=incarnation,
            status=status,
            wrapped=worker.wrapped,
            completed=worker.completed,
            ordered=worker.end_ordered,
            replacement=worker.replacement,
            log_path=log_path,
            log_tail=tail,
            charged=1 if worker.replacement else 0,
            discarded=discarded,
            node=self._node.name,
            iteration=job.quorum.iteration if job.quorum else -1,
            drains=self._node.draining,
            oom_kill=oom_kill,
            hang=worker.hang,
        )
        job.exited[incarnation] = worker
        if in_hand is not None and status != 0 and not worker.end_ordered:
            # First, because the coordinator needs it to decide what follows from the exit.
            effects = [*effects, ToCoordinator(_unfinished_batch(job_name, worker, in_hand))]
        return [*effects, Remember(job_name), self._reports.send(now, ToCoordinator(message)), *self._stops.leave(job)]

    def exit_acknowledged(self, report: Message) -> list[Effect]:
        """Makes the agent and fork server forget an exit once the coordinator has acknowledged its report."""
        if not isinstance(report, WorkerExited):
            return []
        job = self._node.jobs.get(report.job)
        if job is None or job.exited.pop(report.incarnation, None) is None:
            return []
        # In this order: if the agent is killed in between, its successor may find an exit that it doesn't need. The
        # other way round it could find a worker whose end no keeper remembers.
        return [Remember(report.job), ForgetExit(report.job, report.member, report.incarnation)]

    def lose(
        self, now: float, job: Job, worker: Worker, cause: Cause, at: float, how: str, *, worked: bool = True
    ) -> list[Effect]:
        """Reports the loss of a worker once, and names its replacement if there is one.

        After several failures in a row without progress the replacement starts later: what it needs may not be there
        yet.
        """
        roster = job.roster
        current = roster is not None and worker.generation == roster.generation
        if worker.lost or worker.end_ordered or roster is None or not current:
            return []
        if self._node.draining and not (cause.kind == "exit" and cause.status == ABORT_EXIT_CODE):
            why = f"node {self._node.name} drains: {self._node.draining}"
            cause = Cause(kind="node", status=cause.status, text=why, code=cause_codes.OTHER)
        worker.lost = True
        self._reports.withdraw_announcement(worker.incarnation)
        then: list[Effect] = []
        if self._may_replace(job, roster, cause):
            job.allowance -= 1
            worker.replacement = successor(worker.incarnation)
            failed_starts = 0 if worked or now - worker.forked_at >= SHORT_LIFE else worker.failed_starts + 1
            job.workers[worker.replacement] = Worker(
                worker.member,
                worker.replacement,
                worker.generation,
                replaces=worker.incarnation,
                failed_starts=failed_starts,
            )
            start = StartWorker(job.name, worker.member, worker.replacement, pause(failed_starts))
            then = [Remember(job.name), start]
        report = MemberLost(
            request=self._reports.next_request(),
            job=job.name,
            generation=worker.generation,
            member=worker.member,
            incarnation=worker.incarnation,
            cause=cause,
            occurred_at=-1.0,
            detected_at=at,
            detector=how,
            replacement=worker.replacement,
            node=self._node.name,
        )
        job.losses.append(report)
        # On a node that drains, the job's other workers have nothing to stay for any more.
        leave = self._node.end_workers(job.name)
        # All other ranks wait for this report, and a fork keeps a processor busy for milliseconds. So the replacement
        # starts when the lighthouse has acknowledged the report. An agent that is killed before it has written the
        # replacement down names the same one again.
        return [self._reports.send(now, ToLighthouse(report), then=then), *leave]

    def _may_replace(self, job: Job, roster: Roster, cause: Cause) -> bool:
        """Whether the agent may replace a lost worker without asking the coordinator.

        A new process can join only a ``seamark.Wrapper`` session or a job with independent ranks.
        """
        ends_all = cause.kind == "exit" and cause.status in (ABORT_EXIT_CODE, RESTART_ALL_EXIT_CODE)
        leaves = ends_all or cause.kind == "discarded" or self._node.draining != ""
        joinable = job.wrapped or roster.spec.independent
        wanted = roster.policy == "replace" and joinable and not leaves
        return wanted and job.allowance > 0 and not job.ended and job.stopping is None


def hung_at_exit(job: str, member: str, incarnation: str, what: str, *, incomplete: bool) -> list[Effect]:
    """Reports a destructor that hung. With ``incomplete`` output, aborts the job, since a retry would fail too."""
    if incomplete:
        return [ToCoordinator(AbortJob(job, member, incarnation, f"it {what}", OTHER_END))]
    return [note(job, member, incarnation, f"rank {member.rpartition('/')[2]} {what}")]


def note(job: str, member: str, incarnation: str, text: str, code: str = OTHER_NOTE) -> Effect:
    """Returns the effect that shows the user a note about a worker."""
    return ToCoordinator(RankReport(job, member, incarnation, Note(text, code)))


def _kill(job: Job, worker: Worker) -> SignalWorker:
    worker.end_ordered = True
    return SignalWorker(job.name, worker.member, worker.incarnation, signal.SIGKILL)


def _ran_before(roster: Roster, node: str) -> bool:
    """Whether workers of this job have run in the slots that it has on this node."""
    return roster.running and any(
        slot.node == node and slot.placed <= roster.started_placement for slot in roster.slots
    )


def _unfinished_batch(job: str, worker: Worker, batch: InHand) -> ReportFailure:
    """Builds the failure report for the batch of a worker that died without reporting it."""
    return ReportFailure(
        job,
        worker.member,
        worker.incarnation,
        kind="",
        batch=batch.batch,
        lease_id=batch.lease_id,
        start=batch.start,
        stop=batch.stop,
    )
