"""What an agent knows of its node: the jobs here, their workers, and whether the node takes more."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Literal, NamedTuple

from msgspec import Struct, field

from seamark._base.shortening import shortened
from seamark._protocol.messages import JobSpec, LastQuorum, MemberLost, Roster, StopWorkers, StoreAddress, StoreLost
from seamarkd.agent.rules.effects import Effect, EndWorker, Introduce
from seamarkd.common.hardware_signs import UNCHECKED
from seamarkd.common.worker_exits import PREEMPTION_GRACE, preemption_grace

MOST_PROBLEMS = 4
LONGEST_PROBLEM = 400
"""Maximum characters in a problem description. The problems of all nodes must fit into one status message."""


class ProcessId(NamedTuple):
    """A PID and start time, which identify a process despite PID reuse. ``ProcessId()`` means no process."""

    pid: int = 0
    start_time: int = 0
    """The process's start time in clock ticks since boot: field 22 of proc_pid_stat(5)."""


class Worker(Struct):
    """One worker process, from the order to start it until the coordinator has acknowledged its exit."""

    member: str
    incarnation: str
    generation: int
    process: ProcessId = field(default=ProcessId(), name="born")
    forked_at: float = 0.0
    wrapped: bool = False
    """The worker has entered ``seamark.Wrapper``."""
    completed: bool = False
    lost: bool = False
    """Whether the worker's loss was reported to the lighthouse."""
    replaces: str = ""
    replacement: str = ""
    end_ordered: bool = field(default=False, name="ordered")
    hang: str = ""
    """Description of the hang for which the agent is terminating this worker; empty otherwise."""
    orphan: bool = False
    """Whether the worker's fork server was killed, so that the agent monitors the worker directly."""
    status: int | None = None
    failed_starts: int = field(default=0, name="in_vain")
    """Number of consecutive earlier processes of this member that failed before making progress."""


class Job(Struct):
    """A job's state on this node. All fields are persisted in the job's record for a restarted agent."""

    name: str
    spec: JobSpec
    roster: Roster | None = None
    workers: dict[str, Worker] = field(default_factory=dict)
    """By incarnation: living workers, and those whose exit isn't reported yet."""
    exited: dict[str, Worker] = field(default_factory=dict)
    """By incarnation: workers whose exit was reported and isn't acknowledged."""
    quorum: LastQuorum | None = None
    losses: list[MemberLost] = field(default_factory=list)
    """Losses since the last quorum. The agent reports them again to a lighthouse that was restarted."""
    store_loss: StoreLost | None = None
    """The loss of the job's TCPStore since the last quorum, reported again if the lighthouse restarts."""
    allowance: int = 0
    """How many workers the agent may still replace without asking the coordinator."""
    store: StoreAddress = field(default_factory=StoreAddress)
    prepare_request: int = 0
    store_incarnation: str = ""
    master_port: int = 0
    stopping: StopWorkers | None = None
    ended: bool = False
    wrapped: bool = False
    failed_iteration: int = field(default=-1, name="given_up")
    """The last iteration that ended by a failure."""
    hung_iteration: int = field(default=-1, name="hung")
    """The last iteration that ended by a hang."""
    warm: Literal["", "starting", "ready"] = ""
    """Not empty if the job runs elsewhere, and has only a fork server with standby processes here (``spares.py``)."""

    @property
    def has_store(self) -> bool:
        """Whether the job's TCPStore runs on this node."""
        return bool(self.store.port) and bool(self.store_incarnation)


class Node:
    """One node: its jobs, and whether it takes workers.

    Args:
        name: its name.
        new_incarnation: returns a new random id.
    """

    def __init__(self, name: str, new_incarnation: Callable[[], str]) -> None:
        self.name = name
        self.new_incarnation = new_incarnation
        self.jobs: dict[str, Job] = {}
        self.draining = ""
        """Why the node drains; empty while it takes workers."""
        self.grace = PREEMPTION_GRACE
        """While the node drains: the seconds that a notice leaves its workers, or the default."""
        self.staying: set[str] = set()
        """While the node drains: the jobs whose workers have not been asked to end yet."""
        self.unhealthy = ""
        """Which health check failed; empty while the node may get new jobs."""
        self.held_gpus: list[str] = []
        """The GPUs on which other programs compute."""
        self._has_checks = False
        self._problems: dict[str, str] = {}

    def set_problem(self, topic: str, sentence: str) -> None:
        """Sets the node's current problem for ``topic``, or clears it if ``sentence`` is empty. Thread-safe.

        ``seamark status`` shows the sentence after the node's name, and exits with 1. The node still gets jobs.
        """
        if sentence:
            self._problems[topic] = shortened(sentence, LONGEST_PROBLEM)
        else:
            self._problems.pop(topic, None)

    @property
    def problems(self) -> list[str]:
        """The current problem descriptions from ``set_problem``, oldest first."""
        return list(self._problems.values())[:MOST_PROBLEMS]

    def find(self, job_name: str, incarnation: str) -> tuple[Job, Worker] | None:
        """A worker of this node, and its job."""
        job = self.jobs.get(job_name)
        worker = job.workers.get(incarnation) if job else None
        return (job, worker) if job is not None and worker is not None else None

    def spec(self, job: str) -> JobSpec:
        """What the job was submitted with."""
        return self.jobs[job].spec

    def knows(self, job: str, incarnation: str) -> bool:
        """Whether this worker runs, or its exit isn't acknowledged yet."""
        known = self.jobs.get(job)
        return known is not None and (incarnation in known.workers or incarnation in known.exited)

    def must_end(self, job: str, incarnation: str) -> bool:
        """Whether a worker that got SIGTERM must still end: the node may take workers again by now."""
        found = self.find(job, incarnation)
        return found is not None and (bool(found[1].hang) or found[1].end_ordered or self.draining != "")

    def listening(self, job: str) -> list[str]:
        """The workers that listen for the job's failures."""
        known = self.jobs.get(job)
        return [worker.incarnation for worker in known.workers.values() if worker.wrapped] if known else []

    @property
    def busy(self) -> bool:
        """Whether this node has any workers."""
        return any(job.workers for job in self.jobs.values())

    @property
    def stopping(self) -> bool:
        """Whether a job is being stopped here, and the coordinator does not know yet that it has stopped."""
        return any(job.stopping is not None for job in self.jobs.values())

    def is_leaving(self, job: str) -> bool:
        """Whether the job's workers have to end because the node drains."""
        return self.draining != "" and job not in self.staying

    def is_ending(self, job: str, incarnation: str) -> bool:
        """Whether this worker was asked to end, or is about to be."""
        found = self.find(job, incarnation)
        return found is None or found[0].stopping is not None or found[1].end_ordered or self.is_leaving(job)

    def grace_of(self, job: str) -> float:
        """While the node drains: the seconds that the job's workers have between SIGTERM and SIGKILL."""
        return preemption_grace(self.spec(job).env, self.grace)

    def drain(self, reason: str, grace: float = PREEMPTION_GRACE, staying: Collection[str] = ()) -> list[Effect]:
        """Asks all workers but those of the ``staying`` jobs to end within ``grace`` seconds.

        Their ranks move to other nodes.
        """
        drained_before, self.draining = bool(self.draining), reason or "no reason was given"
        if not drained_before:
            # Otherwise workers may have been asked already, and their time is running.
            self.grace, self.staying = grace, set(self.jobs)
        leaving = sorted(self.staying.difference(staying))
        return [Introduce(), *(effect for name in leaving for effect in self.end_workers(name))]

    def end_workers(self, job_name: str) -> list[Effect]:
        """Asks a job's workers to exit, if the job is still in ``staying``."""
        if job_name not in self.staying:
            return []
        self.staying.remove(job_name)
        job = self.jobs[job_name]
        workers = (
            []
            if job.ended
            else [worker for worker in job.workers.values() if not worker.lost and not worker.end_ordered]
        )
        return [EndWorker(job_name, worker.incarnation, self.grace_of(job_name)) for worker in workers]

    def undrain(self) -> list[Effect]:
        """Makes the node accept workers again. If it has health checks, they must pass first."""
        self.draining, self.staying = "", set()
        if self._has_checks:
            self.unhealthy = UNCHECKED
        return [Introduce()]

    def begin_checks(self) -> None:
        """Marks the node as unchecked until its first health checks finish."""
        self._has_checks, self.unhealthy = True, UNCHECKED

    def checked(self, problem: str) -> list[Effect]:
        """Records the health check result. ``problem`` is empty if all passed. Running workers are not affected."""
        if problem == self.unhealthy:
            return []
        self.unhealthy = problem
        return [Introduce()]
