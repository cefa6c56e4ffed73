"""A job in memory, and where its ranks are."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._protocol.messages import (
    DatasetStatus,
    JobSpec,
    MemberStatus,
    Slot,
    StoreReady,
    WorkerExited,
    WorkerStarted,
)
from seamarkd.common.waits import JobWaits
from seamarkd.coordinator.model.failures.incidents import IncidentLog
from seamarkd.coordinator.model.failures.policy import JobHealth
from seamarkd.coordinator.model.failures.restart_limits import RestartBudget, Run
from seamarkd.coordinator.model.jobs.code import Sources
from seamarkd.coordinator.model.jobs.parts import (
    Data,
    Ending,
    Network,
    Origin,
    Outages,
    Places,
    Quorum,
    Ranks,
    Restart,
    Saves,
    Script,
    Spares,
    State,
    Steps,
    TcpStore,
    Texts,
)
from seamarkd.coordinator.model.jobs.slot_index import SlotIndex
from seamarkd.coordinator.model.training.checks import JobChecks
from seamarkd.coordinator.model.training.pace import JobPace
from seamarkd.coordinator.model.training.protection import JobProtection
from seamarkd.coordinator.shards.service import JobShards


class Process(Struct):
    """A worker process, as its agent reports it."""

    incarnation: str
    pid: int
    alive: bool
    node: str = ""
    forked_at: float = 0.0
    """When the process was forked, on the clock of the worker's host."""
    started_at: float = 0.0
    """When the coordinator learned that the process had started."""
    route: bytes = b""
    """The route to the agent that last reported this process. It changes each time an agent starts."""


class Job(Struct):
    """A job in memory. Most of its state is in ``parts.py``, by subject."""

    spec: JobSpec
    origin: Origin
    restart: Restart
    state: State = "PENDING"
    generation: int = -1
    iteration: int = -1
    restarts: int = 0
    process_restarts: int = 0
    checks: JobChecks = field(default_factory=JobChecks)
    pace: JobPace = field(default_factory=JobPace)
    slots: list[Slot] = field(default_factory=list)
    processes: dict[str, Process] = field(default_factory=dict)
    protection: JobProtection = field(default_factory=JobProtection)
    waits: JobWaits = field(default_factory=JobWaits)
    incidents: IncidentLog = field(default_factory=IncidentLog)
    incident_dates: dict[int, float] = field(default_factory=dict)
    """By number: Unix time of the incidents that are kept."""
    followers: dict[bytes, float] = field(default_factory=dict)
    shards: JobShards | None = None
    texts: Texts = field(default_factory=Texts)
    ending: Ending = field(default_factory=Ending)
    script: Script = field(default_factory=Script)
    sources: Sources = field(default_factory=Sources)
    places: Places = field(default_factory=Places)
    ranks: Ranks = field(default_factory=Ranks)
    tcp_store: TcpStore = field(default_factory=TcpStore)
    quorum: Quorum = field(default_factory=Quorum)
    steps: Steps = field(default_factory=Steps)
    saves: Saves = field(default_factory=Saves)
    outages: Outages = field(default_factory=Outages)
    network: Network = field(default_factory=Network)
    data: Data = field(default_factory=Data)
    spares: Spares = field(default_factory=Spares)


def submitted(now: float, spec: JobSpec, submission: str = "", user: str = "") -> Job:
    """Returns a new job, which waits for its nodes."""
    return Job(spec, Origin(now, submission, user), Restart(RestartBudget(spec.max_restarts)))


def demand(job: Job, nodes: Collection[str]) -> JobSpec:
    """Returns the spec by which a job is placed on ``nodes``. A paused job that returns to its own needs them all."""
    if job.places.pause is not None and nodes and set(nodes) == set(job.places.pause.nodes):
        return replace(job.spec, min_nodes=len(nodes))
    return job.spec


def slot_index(job: Job) -> SlotIndex:
    """The job's slots by member and by node.

    The result is cached, because each of a thousand nodes may ask for it. This works because a list of slots is never
    changed, only replaced.
    """
    if job.places.indexed_slots.slots is not job.slots:
        job.places.indexed_slots = SlotIndex(job.slots)
    return job.places.indexed_slots


def slots_by_node(job: Job) -> Mapping[str, int]:
    """The number of the job's slots on each node, in the order of the ranks."""
    return slot_index(job).counts


def slot_of(job: Job, member: str) -> Slot | None:
    """The member's slot; None if it has none."""
    return slot_index(job).by_member.get(member)


def has_slot(job: Job, report: WorkerStarted | WorkerExited) -> bool:
    """Whether the worker's member has its slot on the reporting node. A disconnected node may have lost the slot."""
    slot = slot_of(job, report.member)
    return slot is not None and report.node in ("", slot.node)


def uses_node(job: Job, node: str) -> bool:
    """Whether the job uses this node, or may have left workers there."""
    with_store = (job.tcp_store.next_node, job.tcp_store.node)
    return node != "" and (node in slots_by_node(job) or node in job.places.former_nodes or node in with_store)


def take_store(job: Job, report: StoreReady, node: str) -> None:
    """Stores the address of the job's TCPStore and its node."""
    job.tcp_store.address, job.tcp_store.node = report.store, node
    job.tcp_store.master_addr, job.tcp_store.master_port = report.master_addr, report.master_port


def members(job: Job) -> list[MemberStatus]:
    """The present state of the job's ranks. A rank that moves has no process on its new node yet."""
    none = Process("", 0, alive=False)
    found = [(slot, job.processes.get(slot.member, none)) for slot in job.slots]
    found = [(slot, process if process.alive or process.node in ("", slot.node) else none) for slot, process in found]
    return [
        MemberStatus(
            member=slot.member,
            rank=slot.rank,
            node=(process.node if process.alive else "") or slot.node,
            pid=process.pid,
            alive=process.alive,
            step=job.steps.by_member.get(slot.member, -1),
        )
        for slot, process in found
    ]


def job_health(job: Job) -> JobHealth:
    """The job as the policies see it. ``min-healthy`` counts nodes or ranks, the other policies count ranks."""
    by_node = job.spec.policy == "min-healthy" and job.spec.worker_group == "node"
    groups: dict[int, list[str]] = {}
    for slot in job.slots:
        groups.setdefault(slot.group_rank if by_node else slot.rank, []).append(slot.member)
    lost = job.ranks.failed | job.ranks.discarded
    # Members that have finished stay finished, even if their slot was lost with its node.
    done_before = 0 if by_node else len(job.ranks.finished - lost - {slot.member for slot in job.slots})
    return JobHealth(
        policy=job.spec.policy,
        wrapped=job.script.wrapped or job.spec.independent,
        groups_needed=job.spec.min_nodes if by_node else job.spec.min_ranks,
        groups_healthy=sum(lost.isdisjoint(members) for members in groups.values()) + done_before,
        groups_finished=sum(job.ranks.finished.issuperset(members) for members in groups.values()),
        workers_running=sum(slot.member not in lost and slot.member not in job.ranks.finished for slot in job.slots),
        slots_missing=job.spec.max_ranks - len(job.slots),
    )


def others_run(job: Job) -> bool:
    """Whether at least two ranks run for certain. Unlike ``job_health``, this does not look at each rank."""
    return len(job.slots) - len(job.ranks.finished) - len(job.ranks.failed) - len(job.ranks.discarded) > 1


def run_of(job: Job, iteration: int) -> Run:
    """The run with this iteration, in the current generation."""
    return Run(job.generation, max(iteration, 0) if job.script.wrapped else 0)


def dataset_status(job: Job) -> list[DatasetStatus]:
    """The progress of each data set of the job."""
    return job.shards.status() if job.shards is not None else []
