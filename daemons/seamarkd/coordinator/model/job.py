"""A job: its state in memory, and its record in the database."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Literal

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._base.environment import AUTO_RESUME, COMMAND
from seamark._base.job_settings import OUTAGE_TIMEOUT
from seamark.protocol.messages import (
    DatasetStatus,
    Failure,
    Incident,
    JobSpec,
    MemberStatus,
    Note,
    Slot,
    StepLoss,
    StoreAddress,
    StoreLost,
    StoreReady,
    WorkerExited,
    WorkerStarted,
)
from seamarkd.common.counts import counted
from seamarkd.common.effects import Send
from seamarkd.common.host_clock import HostClock
from seamarkd.common.jobs import ENDED, FAILED_STATES
from seamarkd.common.last_lines import SUBMITTED
from seamarkd.common.older_releases import coded_result, with_outcomes
from seamarkd.coordinator.model.checks import JobChecks
from seamarkd.coordinator.model.drill import Drill
from seamarkd.coordinator.model.incidents import IncidentLog
from seamarkd.coordinator.model.job_code import Sources
from seamarkd.coordinator.model.outages import Outage, is_brief
from seamarkd.coordinator.model.pace import JobPace
from seamarkd.coordinator.model.policy import JobHealth
from seamarkd.coordinator.model.protection import JobProtection
from seamarkd.coordinator.model.restart_limits import Progress, RestartBudget, Run
from seamarkd.coordinator.model.restore_errors import RestoreErrors
from seamarkd.coordinator.model.saves import Disks, Incomplete, Trainings
from seamarkd.coordinator.model.slot_index import SlotIndex
from seamarkd.coordinator.model.waits import JobWaits
from seamarkd.coordinator.shards.service import JobShards

State = Literal[
    "PENDING", "STARTING", "RUNNING", "RESTARTING", "STOPPING", "SUCCEEDED", "FAILED", "ABORTED", "CANCELLED"
]
NOT_ENDED = -1.0
"""``ended_at`` of a job that has not ended. A job that ended before the host booted has another negative time."""
_RECORD_ONLY = ("spent", "outcomes", "copied_at", "unconfirmed", "clock")
"""Fields of ``JobRecord`` that ``Job`` does not have."""
_SETS = ("finished", "discarded", "failed", "former_nodes")
"""Fields that are sets in ``Job`` and lists in ``JobRecord``."""
_STORED_NAMES = {
    "former_nodes": "left",
    "last_event": "heard",
    "most_ranks": "width",
    "previous_runs": "runs",
    "provisional_result": "last_result",
}
"""Fields of ``JobRecord`` that have another name in the database."""


class JobRecord(Struct, frozen=True, rename=_STORED_NAMES):
    """A job in the database. Times are of the monotonic clock of the host that wrote them; see ``on_clock``."""

    spec: JobSpec
    state: State
    generation: int
    iteration: int
    restarts: int
    process_restarts: int
    result: str
    slots: list[Slot]
    store: StoreAddress
    master_addr: str
    master_port: int
    log_tail: list[str]
    submission: str = ""
    outcome: State = "FAILED"
    submitted_at: float = 0.0
    ended_at: float = NOT_ENDED
    checkpoint: int = 0
    notice: str = ""
    wrapped: bool = False
    spent: list[float] = []
    finished: list[str] = []
    discarded: list[str] = []
    exited: dict[str, str] = {}
    state_version: int = 0
    state_text: str = ""
    store_node: str = ""
    placement: int = 0
    most_ranks: int = 0
    failed: list[str] = []
    former_nodes: list[str] = []
    last_event: tuple[int, int] = (0, 0)
    datasets: list[DatasetStatus] = []
    inputs: dict[str, str] = {}
    unopened: dict[str, bool] = {}
    books: str = ""
    previous_runs: list[str] = []
    copied_at: float = -1.0
    """When this copy of the record was made for ``--books``; negative in the coordinator's own database."""
    user: str = ""
    provisional_result: str = ""
    only_on: list[str] = []
    commands: dict[str, str] = {}
    unconfirmed: bool = False
    """The record is from a copy, and may be older than the job's last start or end: the nodes have to be asked."""
    clock: HostClock | None = None
    """The clock of ``submitted_at``, ``ended_at`` and ``spent``. Records of earlier releases don't have it."""
    submitter: str = ""
    began_at: float = -1.0
    placed_at: float = -1.0
    incident_dates: dict[int, float] = {}
    gpus: dict[str, list[str]] = {}
    notes: list[str] = []
    disks: Disks = {}
    unread: str = ""
    code: list[str] = []
    code_generation: int = -1
    new_keepers: bool = False
    started_placement: int = 0
    tracked: bool = False
    trainings: Trainings = {}
    interruption: Failure | None = None
    last_step: int = 0
    last_step_date: float = -1.0
    commits_steps: bool = False
    suspected_nodes: dict[str, float] = {}
    drill: Drill | None = None
    checks: JobChecks = field(default_factory=JobChecks)
    losses: list[StepLoss] = []
    restore_errors: RestoreErrors = RestoreErrors()
    coded_notes: list[Note] = []
    end_code: str = ""
    end_options: tuple[str, ...] = ()
    outcomes: dict[str, int] = {}
    """The number of all incidents by their outcome."""
    failed_shard_lines: list[str] = []
    has_codes: bool = False
    firewall_notice: str = ""
    has_ended_unseen: bool = False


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
    """A job in memory."""

    spec: JobSpec
    budget: RestartBudget
    submitted_at: float
    submission: str = ""
    user: str = ""
    """The guest of a shared cluster who submitted the job; empty for the cluster's own user."""
    submitter: str = ""
    """The login name reported by the command that submitted the job."""
    began_at: float = -1.0
    """Unix time of the submission; -1 for a job of an older release."""
    placed_at: float = -1.0
    """Unix time since which the job has slots."""
    incident_dates: dict[int, float] = field(default_factory=dict)
    """By number: Unix time of the incidents that are kept."""
    state: State = "PENDING"
    outcome: State = "FAILED"
    """The state that follows when all workers of a stopping job have stopped."""
    generation: int = -1
    iteration: int = -1
    restarts: int = 0
    process_restarts: int = 0
    result: str = ""
    end_code: str = ""
    """Why the job ends, as a code of ``advice.py`` or ``decisions.py``."""
    end_options: tuple[str, ...] = ()
    """The words that ``result`` suggests adding to the command."""
    provisional_result: str = ""
    """Set when no restart is left: the job ends with this result, unless its nodes find a new checkpoint."""
    sentence: str = SUBMITTED
    is_queued: bool = False
    """Whether a pending job waits only for the slots of other jobs."""
    notice: str = ""
    notes: list[str] = field(default_factory=list)
    """Warnings and other notes about the job for the user; see ``notes.py``."""
    coded_notes: list[Note] = field(default_factory=list)
    """Those of ``notes`` that have a code or suggest options."""
    has_codes: bool = True
    """False while the job is being restored from a record of a release up to 0.6.0, which has only texts."""
    firewall_notice: str = ""
    """The latest ``notice`` about a firewall, which is withdrawn when the nodes reach each other."""
    has_ended_unseen: bool = False
    """Whether a restored coordinator has ended the job because no node reported it."""
    checks: JobChecks = field(default_factory=JobChecks)
    losses: list[StepLoss] = field(default_factory=list)
    """Some losses of rank 0, in the order of their arrival. They are stored only with other changes of the job."""
    unread: str = ""
    """The place of the job's checkpoints, until its command has read it. So long, empty ``disks`` prove nothing."""
    disks: Disks = field(default_factory=dict)
    trainings: Trainings = field(default_factory=dict)
    code: list[str] = field(default_factory=list)
    """The digests of Seamark with which ranks may start; see ``job_code.py``."""
    code_generation: int = -1
    """The generation in which the digests in ``code`` were accepted."""
    new_keepers: bool = False
    """The present restart also ends the fork servers and the TCPStore, so that all ranks get the installed Seamark."""
    sources: Sources = field(default_factory=Sources)
    pace: JobPace = field(default_factory=JobPace)
    incomplete_saves: Incomplete = field(default_factory=dict)
    slots: list[Slot] = field(default_factory=list)
    gpus: dict[str, list[str]] = field(default_factory=dict)
    """The job's assigned GPUs by node (``gpus.py``). An entry counts only while the job has slots on that node."""
    shared_gpus: str = ""
    """A warning that names the GPUs which the job shares with other jobs; empty if it shares none."""
    store: StoreAddress = field(default_factory=StoreAddress)
    master_addr: str = ""
    master_port: int = 0
    request: int = 0
    roster_request: int = 0
    roster_due: float = 0.0
    exited: dict[str, str] = field(default_factory=dict)
    """By incarnation: members whose exits were handled."""
    held_answers: list[Send] = field(default_factory=list)
    """The acknowledgements of ranks that have finished, until the job is stored with them."""
    stop_deadline: float = 0.0
    processes: dict[str, Process] = field(default_factory=dict)
    finished: set[str] = field(default_factory=set)
    discarded: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    """Members that were lost and are not replaced."""
    placement: int = 0
    started_placement: int = 0
    """The latest placement whose workers have all started. A node that does not know these workers has rebooted."""
    most_ranks: int = 0
    """The largest number of ranks in this generation."""
    last_event: tuple[int, int] = (0, 0)
    """Epoch and number of the lighthouse's last event that was handled. A snapshot may repeat events."""
    completed: bool = False
    """The function has returned on all ranks. A rank that is lost from now on counts as finished."""
    former_nodes: set[str] = field(default_factory=set)
    """Nodes that the job has left. Workers that may still run there are stopped when the node is back."""
    nodes_to_stop: set[str] = field(default_factory=set)
    """Nodes that have not yet stopped their workers."""
    failed_starts: int = 0
    """Number of consecutive starts that failed quickly and without a step."""
    restart_at: float = 0.0
    """When the back-off after failed starts ends."""
    outage: Outage | None = None
    """The latest outage of the network or of storage. It is over once a later generation has made progress."""
    outage_errors: dict[str, str] = field(default_factory=dict)
    """By member: the exception of an outage that has ended its script in this generation; empty for a lost peer."""
    bucket_failed_in: int = -1
    """The latest generation in which a rank has ended because the job's own bucket did not answer."""
    earlier_state: str = ""
    """The directory with a state of an earlier job, as a rank has named it in the report of an outage."""
    has_checkpoint_file: bool = False
    """A node has found a checkpoint in ``--checkpoint-dir``, which may be from an earlier job."""
    was_wrapped: bool = False
    """An earlier generation has used ``seamark.Wrapper``."""
    pings: dict[str, int] = field(default_factory=dict)
    """By member: how often its process has called ``ping()``."""
    step: dict[str, int] = field(default_factory=dict)
    """Each member's committed steps if the job reports them, and otherwise its number of pings."""
    last_step: int = 0
    """The highest step in the latest report. It is kept across a restart until the ranks report another."""
    last_step_date: float = -1.0
    """Unix time of the latest report with a new step; -1 before the first."""
    commits_steps: bool = False
    """Whether a rank has reported a committed training step. If so, pings don't count as steps."""
    protection: JobProtection = field(default_factory=JobProtection)
    waits: JobWaits = field(default_factory=JobWaits)
    suspected_nodes: dict[str, float] = field(default_factory=dict)
    """When each node that the job waits for, or has just waited for, was last silent (``handlers/silent_hosts.py``)."""
    reconnected_by: float = -math.inf
    """When the ranks' connections should work again, after the last silence of a node."""
    interruption: Failure | None = None
    """Why all workers are being restarted, until that has its incident (``interruptions.py``)."""
    restarted_because: str = ""
    drill: Drill | None = None
    """The drill of ``--drill``, once it has begun or was called off."""
    restore_errors: RestoreErrors = RestoreErrors()
    checkpoint: int = 0
    wrapped: bool = False
    tracked: bool = False
    """The script uses ``seamark.track``, so its state is in the memory of its hosts."""
    after_fault: bool = False
    """A fault has caused the current restart, and no rank could finish a step any more."""
    hangs: bool = False
    """The workers of this generation are stopped because of a hang."""
    state_version: int = 0
    """Version of the state that the workers share (``call.state_dict``)."""
    state_text: str = ""
    store_node: str = ""
    next_store_node: str = ""
    """The node that was asked for the TCPStore and has not answered yet."""
    store_refusals: dict[str, str] = field(default_factory=dict)
    store_check_at: float = 0.0
    store_lost_message: StoreLost | None = None
    """The ``StoreLost`` message that is resent until the lighthouse acknowledges it."""
    store_missing_since: float = -1.0
    """When a rank first found no TCPStore since the last step; negative if none did."""
    queued_since: float = -1.0
    """When the job went back to the queue, because no node had room for its next start; negative if it never did."""
    waiting_since: float = -1.0
    """Since when the ranks wait for a quorum; negative if they don't."""
    waiting_reason: str = ""
    """The lighthouse's reason why the ranks wait for a quorum, if ``sentence`` shows it."""
    last_step_at: float = 0.0
    probed_at: float = -math.inf
    """When the job's nodes were last asked whether they reach each other."""
    checks_expected: tuple[float, list[Slot] | None] = (-math.inf, None)
    """When the health checks of all the job's nodes were last expected after a fault, and its slots at that time."""
    progress: Progress = field(default_factory=Progress)
    limits_itself: bool = False
    """The script limits its restarts in process, with ``RetryController``."""
    bad_batch_in: int = -1
    """The last iteration whose exception was charged to a shard, which has limits of its own."""
    generation_started_at: float = 0.0
    iteration_started_at: float = 0.0
    log_tail: list[str] = field(default_factory=list)
    failed_shard_lines: list[str] = field(default_factory=list)
    """The log lines of the latest failure after which a shard was given up."""
    incidents: IncidentLog = field(default_factory=IncidentLog)
    followers: dict[bytes, float] = field(default_factory=dict)
    ended_at: float = NOT_ENDED
    shards: JobShards | None = None
    datasets: list[DatasetStatus] = field(default_factory=list)
    """The progress of each data set when the job ended."""
    inputs: dict[str, str] = field(default_factory=dict)
    """By data set: a fingerprint of its inputs."""
    unopened: dict[str, bool] = field(default_factory=dict)
    """Data sets of the previous run that no rank has opened yet; see ``PreviousDatasets.unopened``."""
    books: str = ""
    """The directory of ``--books``, which gets copies of the job's part of the database; empty for none."""
    previous_runs: list[str] = field(default_factory=list)
    """Submission ids of the runs that this one continues, the latest last."""
    commands: dict[str, str] = field(default_factory=dict)
    """By submission id: the host of a command, if the job's command is started on each host (``user_requests.py``)."""
    awaits_master: bool = False
    """See ``JobStatus.awaits_master``."""
    copying_since: float = -1.0
    """Since when the ended job waits for its last copy; negative if it does not."""
    copy_error: str = ""
    only_on: list[str] = field(default_factory=list)
    """The nodes that may run the job; empty for all. See ``adoption.adopted``."""
    warm: dict[str, Literal["ordered", "starting", "ready"]] = field(default_factory=dict)
    """The job's warm spares: free nodes that run its fork server or were asked to start it; see ``spares.py``."""
    warm_failures: dict[str, float] = field(default_factory=dict)
    """By node: when a warm fork server has failed there."""
    warm_review_at: float = -1.0
    """When warm nodes are looked for again; negative before the job's first tick."""
    lack_imports: set[str] = field(default_factory=set)
    """Warm nodes that have not been told what the workers import."""
    ask_imports_at: float = 0.0
    indexed_slots: SlotIndex = field(default_factory=lambda: SlotIndex([]))
    """The cache of ``slot_index``."""


def slot_index(job: Job) -> SlotIndex:
    """The job's slots by member and by node.

    The result is cached, because each of a thousand nodes may ask for it. This works because a list of slots is never
    changed, only replaced.
    """
    if job.indexed_slots.slots is not job.slots:
        job.indexed_slots = SlotIndex(job.slots)
    return job.indexed_slots


def slots_by_node(job: Job) -> Mapping[str, int]:
    """The number of the job's slots on each node, in the order of the ranks."""
    return slot_index(job).counts


def slot_of(job: Job, member: str) -> Slot | None:
    """The member's slot; None if it has none."""
    return slot_index(job).by_member.get(member)


def record(job: Job) -> JobRecord:
    """The job's present state for the database."""
    kept = {name: _copy(getattr(job, name)) for name in JobRecord.__struct_fields__ if name not in _RECORD_ONLY}
    return JobRecord(**kept, spent=job.budget.spent.copy(), outcomes=dict(job.incidents.outcomes))


def _copy(value: Any) -> Any:
    if isinstance(value, set):
        return sorted(value)
    return value.copy() if isinstance(value, list | dict) else value


def on_clock(record: JobRecord, clock: HostClock) -> JobRecord:
    """Returns the record with its timestamps converted to ``clock``, or unchanged if it names no clock."""
    ahead = clock.ahead_of(record.clock) if record.clock is not None else 0.0
    if ahead == 0.0:
        return record
    return replace(
        record,
        clock=clock,
        submitted_at=record.submitted_at + ahead,
        ended_at=record.ended_at if record.ended_at == NOT_ENDED else record.ended_at + ahead,
        spent=[at + ahead for at in record.spent],
    )


def restored(now: float, record: JobRecord, incidents: list[Incident]) -> Job:
    """The job from its record, after a restart of the coordinator."""
    kept = {name: _copy(getattr(record, name)) for name in JobRecord.__struct_fields__ if name not in _RECORD_ONLY}
    kept |= {name: set(kept[name]) for name in _SETS}
    kept["submitted_at"] = _of_this_boot(now, record.submitted_at)
    if record.ended_at > now:
        kept["ended_at"] = max(0.0, _of_this_boot(now, record.ended_at))
        kept["submitted_at"] = kept["ended_at"] - (record.ended_at - record.submitted_at)
    budget = RestartBudget(record.spec.max_restarts, (min(at, now) for at in record.spent))
    log = IncidentLog(with_outcomes(incidents, has_failed=record.state in FAILED_STATES), record.outcomes)
    job = Job(**kept, budget=budget, sentence=record.result, incidents=log)
    if record.result and not record.end_code:
        ending = coded_result(record.state if record.state in ENDED else record.outcome, record.result)
        job.end_code = ending.code
        job.end_options = ending.options
    job.generation_started_at = now
    if job.state == "PENDING" and job.generation >= 0:
        job.queued_since = now  # it has run, and the record does not say until when
    return job


def without_environment(spec: JobSpec) -> JobSpec:
    """Returns an ended job's spec without its environment, which may contain secrets and is no longer needed."""
    return replace(spec, env={})


def _of_this_boot(now: float, at: float) -> float:
    """Maps a timestamp into the past.

    Timestamps from before a reboot may be ahead of the clock; they are moved to just before ``now`` and keep their
    order.
    """
    return at if at <= now else now - 1.0 / (1.0 + math.log1p(at - now))


def dataset_status(job: Job) -> list[DatasetStatus]:
    """The progress of each data set of the job."""
    return job.shards.status() if job.shards is not None else []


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
            step=job.step.get(slot.member, -1),
        )
        for slot, process in found
    ]


def highest_step(job: Job) -> int:
    """Returns the highest step of any rank. During a restart and after the job ends, the last report is used."""
    # Pings are counted from the start of each process, so they may be far behind the step of a resumed script.
    saved = 0 if job.commits_steps or job.tracked else job.checkpoint
    return max([job.last_step, saved, *job.step.values()])


def has_progressed(job: Job) -> bool:
    """Whether a rank has made a step. With independent ranks, a leased shard counts as a step."""
    shard = job.spec.independent and job.shards is not None and job.shards.any_leased
    # The steps of a short run are known only from the report of its end.
    reached = job.tracked and not job.progress.shows_nothing
    return shard or reached or job.last_step_at > 0.0 or job.checkpoint > 0


def outage_timeout_of(job: Job) -> float:
    """Returns the seconds for which the job waits for an outage; 0 if its failures count like any others.

    The wrapper, shards and replica groups, which commit steps without being tracked, have limits of their own.
    """
    has_own_limits = job.wrapped or job.was_wrapped or job.spec.independent or job.shards is not None
    if has_own_limits or (job.commits_steps and not job.tracked) or not job.spec.max_restarts:
        return 0.0
    return OUTAGE_TIMEOUT.read_or_default(job.spec.env)


def has_trained(job: Job) -> bool:
    """Whether the job's run has completed a step, in this job or in an earlier one."""
    steps = job.last_step, job.checkpoint, *(disk.step for disk in job.disks.values())
    return max(steps) > 0 or job.has_checkpoint_file or bool(job.earlier_state)


def open_outage(job: Job, now: float) -> Outage | None:
    """The job's outage, unless the job has made progress since its latest failure."""
    outage = job.outage
    if outage is None or not job.progress.got_further_after(outage.generation):
        return outage
    # Without the step of a save, a new file proves little: a script may write one whenever it starts or fails.
    is_next_try = job.generation == outage.generation + 1 and not job.checkpoint
    return outage if is_next_try and is_brief(outage, now - job.generation_started_at) else None


def suspects_outage(job: Job) -> bool:
    """Whether a rank of this generation has reported an outage, and the job is one that waits for outages."""
    return bool(job.outage_errors) and has_trained(job) and outage_timeout_of(job) > 0


def is_in_drill(job: Job) -> bool:
    """Whether the drill ends the job's current workers."""
    return job.drill is not None and job.drill.generation == job.generation


def as_drill(job: Job, failure: Failure) -> Failure:
    """Returns the drill in place of the exit of a worker that it has ended, and any other failure unchanged.

    The peers of the killed rank may exit with any error, or crash.
    """
    drill = job.drill
    if drill is None or drill.generation is None or failure.cause.kind not in ("exit", "signal"):
        return failure
    # The lighthouse's event may be slower than the restart.
    if failure.incarnation == drill.incarnation or job.incidents.has_exited(failure.incarnation, drill.generation):
        return drill.in_place_of(failure)
    process = job.processes.get(failure.member) if is_in_drill(job) else None
    return drill.in_place_of(failure) if process is not None and process.incarnation == failure.incarnation else failure


def run_of(job: Job, iteration: int) -> Run:
    """The run with this iteration, in the current generation."""
    return Run(job.generation, max(iteration, 0) if job.wrapped else 0)


def job_health(job: Job) -> JobHealth:
    """The job as the policies see it. ``min-healthy`` counts nodes or ranks, the other policies count ranks."""
    by_node = job.spec.policy == "min-healthy" and job.spec.worker_group == "node"
    groups: dict[int, list[str]] = {}
    for slot in job.slots:
        groups.setdefault(slot.group_rank if by_node else slot.rank, []).append(slot.member)
    lost = job.failed | job.discarded
    # Members that have finished stay finished, even if their slot was lost with its node.
    done_before = 0 if by_node else len(job.finished - lost - {slot.member for slot in job.slots})
    return JobHealth(
        policy=job.spec.policy,
        wrapped=job.wrapped or job.spec.independent,
        groups_needed=job.spec.min_nodes if by_node else job.spec.min_ranks,
        groups_healthy=sum(lost.isdisjoint(members) for members in groups.values()) + done_before,
        groups_finished=sum(job.finished.issuperset(members) for members in groups.values()),
        workers_running=sum(slot.member not in lost and slot.member not in job.finished for slot in job.slots),
        slots_missing=job.spec.max_ranks - len(job.slots),
    )


def others_run(job: Job) -> bool:
    """Whether at least two ranks run for certain. Unlike ``job_health``, this does not look at each rank."""
    return len(job.slots) - len(job.finished) - len(job.failed) - len(job.discarded) > 1


def success(job: Job) -> str:
    """The result of a successful job for users: how many ranks completed, and how many did not."""
    finished, width = len(job.finished - job.discarded), max(job.most_ranks, len(job.slots))
    if finished != width:
        text = f"{finished} of {counted(width, 'rank')} completed"
    elif COMMAND in job.spec.env:
        text = "its command has completed" + (f" on all {width} nodes" if width > 1 else "")
    else:
        text = "its rank has completed" if width == 1 else f"all {width} ranks completed"
    discarded, lost = len(job.discarded), width - finished - len(job.discarded)
    for count, fate in ((discarded, "discarded by its rank assignment"), (lost, "lost and had no replacement")):
        text += f", {count} {'was' if count == 1 else 'were'} {fate}" if count else ""
    report = job.shards.summary() if job.shards is not None else ""
    return f"{text}; {report}" if report else text


def unwrapped(job: Job) -> str:
    """Tells the user why policy ``replace`` restarts all ranks; empty if the script expects that, or is wrapped."""
    if job.wrapped or job.tracked or job.spec.policy != "replace" or {AUTO_RESUME, COMMAND} & job.spec.env.keys():
        return ""
    return (
        "no rank used seamark.Wrapper before the failure, and only a wrapped function can restart in process: all "
        "ranks are restarted, as with --restart-policy any-failed"
    )


def uses_node(job: Job, node: str) -> bool:
    """Whether the job uses this node, or may have left workers there."""
    with_store = (job.next_store_node, job.store_node)
    return node != "" and (node in slots_by_node(job) or node in job.former_nodes or node in with_store)


def has_slot(job: Job, report: WorkerStarted | WorkerExited) -> bool:
    """Whether the worker's member has its slot on the reporting node. A disconnected node may have lost the slot."""
    slot = slot_of(job, report.member)
    return slot is not None and report.node in ("", slot.node)


def take_store(job: Job, report: StoreReady, node: str) -> None:
    """Stores the address of the job's TCPStore and its node."""
    job.store, job.store_node = report.store, node
    job.master_addr, job.master_port = report.master_addr, report.master_port


KILLED = "its seamark run was killed"
"""The result of a standalone job that had not ended when its coordinator did."""


def over(record: JobRecord, now: float) -> JobRecord:
    """The record of a standalone job whose coordinator does not run: if the job had not ended, it has failed."""
    if record.state in ENDED:
        return record
    return replace(record, state="FAILED", result=KILLED, ended_at=now)
