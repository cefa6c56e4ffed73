"""Requests of the ``seamark`` command, and the daemons' answers."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from seamark._protocol.messages.advice import Note
from seamark._protocol.messages.base import (
    Count,
    Duration,
    Given,
    Iteration,
    Line,
    Message,
    Moment,
    Name,
    Part,
    Remark,
    Short,
    Text,
)
from seamark._protocol.messages.checks import CheckSummary, ResumeCheck
from seamark._protocol.messages.decisions import SavingStep
from seamark._protocol.messages.events import Failure, GroupStatus
from seamark._protocol.messages.jobs import JobSpec
from seamark._protocol.messages.pace import Slowness
from seamark._protocol.messages.protection import Protection
from seamark._protocol.messages.ranks import Member
from seamark._protocol.messages.reports import FoundStates
from seamark._protocol.messages.shards import DatasetStatus
from seamark._protocol.messages.waits import Wait
from seamark._protocol.messages.workers import Stamps

UserSignal = Literal["SIGUSR1", "SIGUSR2"]
Resume = Literal["", "always", "never"]


class StoredVariables(Part, frozen=True):
    """What stays of a job's environment after its end: by name, a value that is no secret, or else a digest."""

    values: dict[str, str] = {}
    digests: dict[str, Short] = {}


class SubmitJob(Message, frozen=True):
    """An operator submits a job; the coordinator answers with its status.

    ``submission`` is a random id: if the request is repeated with it, the same job answers. ``resume``: whether the job
    continues the shards of the last run with its name; empty: the coordinator decides. ``books``: the directory for
    copies of the shard records, of this run and the one before. ``host``: where the command runs, if the same
    command is started on each host of the job; the first one submits the job, and the others follow it.
    """

    type_id = 40
    direction = "operator -> coordinator"
    answer = "JobStatus | Refused"
    verbatim = True
    request: Count
    spec: JobSpec
    submission: Name
    resume: Resume = ""
    books: Given = ""
    host: Given = ""
    submitter: Remark = ""
    """The submitting user's login name, for display."""
    history: RunHistory | None = None
    """What this command knows of the run under the masters before this one."""
    continues: EarlierJob | None = None
    """The job whose snapshots this command's host has in memory. It is refused unless the job continues that one."""
    variables: StoredVariables | None = None
    """What a standing cluster keeps for ``seamark resume``."""


class SubmissionRequest(Message, frozen=True):
    """An operator asks how a stopped job was submitted, in order to submit it again."""

    type_id = 135
    direction = "operator -> coordinator"
    answer = "Submission | Refused"
    request: Count
    job: Name


class Submission(Message, frozen=True):
    """The coordinator tells the fields of a stopped job's `SubmitJob`. Its ``spec`` has no environment."""

    type_id = 136
    direction = "coordinator -> operator"
    verbatim = True
    request: Count
    spec: JobSpec
    variables: StoredVariables
    resume: Resume
    books: Given
    has_started: bool


class FollowJob(Message, frozen=True):
    """An operator subscribes to a job's status changes for ten seconds. Repeating the request renews that."""

    type_id = 41
    direction = "operator -> coordinator"
    answer = "JobStatus | Refused"
    request: Count
    job: Name
    found: FoundStates | None = None
    """Set once by the command that has submitted the job."""
    is_recording: bool = False
    """The sender writes the answer into the history of the run, so the coordinator need not."""


class JobStatus(Message, frozen=True):
    """The coordinator tells the status of a job. ``notice`` is advice, ``result`` a sentence when the job has ended."""

    type_id = 42
    direction = "coordinator -> operator"
    request: Count
    job: Name
    state: Literal[
        "PENDING", "STARTING", "RUNNING", "RESTARTING", "STOPPING", "SUCCEEDED", "FAILED", "ABORTED", "CANCELLED"
    ]
    generation: Count
    iteration: Iteration
    alive: Count
    world_size: Count
    restarts: Count
    process_restarts: Count
    step: Count
    pids: dict[str, int]
    sentence: Text
    notice: Text
    result: Text
    log_tail: list[Line]
    incidents: Count
    running_for: Duration
    datasets: list[DatasetStatus] = []
    notes: list[Text] = []
    """The warnings that the ranks have sent to the user, oldest first."""
    unsaved: Text = ""
    """Why a save has failed, until a later one succeeds."""
    tracked: bool = False
    """The script uses ``seamark.track``."""
    protection: Protection | None = None
    """Where the job's state is stored and what a failure would cost; None if the job has no ranks."""
    slowness: Slowness | None = None
    still_for: Duration = 0.0
    """Seconds since the last step, if the ranks are in their loops and that is far longer than usual; otherwise 0."""
    restarted_because: Text = ""
    """The reason for the last restart of all workers, which may be over before a status has shown it."""
    is_command: bool = False
    """Each worker is a command that starts the ranks of its node."""
    wait: Wait | None = None
    """The stalled ranks or silent hosts that the running job waits for."""
    checks: CheckSummary | None = None
    """The verdicts on the job's resumes; None if the job has no loop that is checked."""
    recovered: Count = 0
    """The number of the latest incident after which a rank has completed a step."""
    coded_notes: list[Note] = []
    """The entries of ``notes`` that have a code or suggest options."""
    activity: Short = ""
    """What the job does, as a code of ``decisions.py``."""
    saving: SavingStep | None = None
    outcomes: dict[Short, Count] = {}
    """The number of the job's incidents by their outcome, without the undecided ones."""
    end_code: Short = ""
    """Why the job has ended, as a code of ``advice.py``."""
    end_options: tuple[Given, ...] = ()
    """The words that ``result`` suggests adding to the command."""
    last_lines: list[Note] = []
    """What an ended job has saved and lost, and how it goes on."""
    awaits_master: bool = False
    """The job stops only because its master leaves. The commands of the other hosts wait for a new master."""
    inherited: Count = 0
    """The number of the incidents under earlier masters. The last one is the loss of this master's predecessor."""
    priority: int = 0
    is_paused: bool = False
    """The job gives its slots to one with a higher priority, or waits to get slots again after that."""


class StopJob(Message, frozen=True):
    """An operator ends a job. ``grace``: seconds between SIGTERM and SIGKILL for its workers; 0: the default.

    ``preempted``: the job's own time to save replaces the usual 30 s of ``grace``, and a shorter time of a notice.
    ``no_save``: the newest snapshot is not saved. This also applies to a job that is ending already.
    ``interrupt``: the workers get SIGINT instead of SIGTERM.
    ``kill``: the workers get SIGKILL now. This also applies to a job that is ending already.
    ``master_leaves``: the command that runs the job's daemons has got SIGTERM or a preemption notice.
    """

    type_id = 43
    direction = "operator -> coordinator"
    answer = "JobStatus | Refused"
    request: Count
    job: Name
    reason: Given
    grace: Duration = 0.0
    preempted: bool = False
    no_save: bool = False
    interrupt: bool = False
    kill: bool = False
    code: Short = ""
    """The job's ``JobStatus.end_code``."""
    master_leaves: bool = False


class SignalJob(Message, frozen=True):
    """An operator sends a signal to the main process of each rank whose script handles it.

    ``signal_id`` is a random id of this signal: if the request is repeated with it, no rank gets the signal twice.
    """

    type_id = 49
    direction = "operator -> coordinator -> agent"
    answer = "JobSignalled | Refused"
    request: Count
    job: Name
    signal_id: Name
    signal: UserSignal


class JobSignalled(Message, frozen=True):
    """How many ranks have got a signal, and how many were spared because they have no handler.

    ``node``: the node whose agent answers; empty in the coordinator's answer for all nodes.
    """

    type_id = 72
    direction = "agent -> coordinator -> operator"
    request: Count
    job: Name
    signal_id: Name
    reached: Count
    spared: Count
    node: Short = ""


class IncidentsRequest(Message, frozen=True):
    """An operator asks the coordinator for the incidents of a job."""

    type_id = 44
    direction = "operator -> coordinator"
    answer = "Incidents | Refused"
    request: Count
    job: Name


class Incident(Part, frozen=True):
    """One interruption and all its consequences. ``failures[0]`` is the root cause; ``stamps`` are by member."""

    number: Count
    group: Name
    iteration: Iteration
    failures: list[Failure]
    consequences: list[Failure]
    next_iteration: Iteration
    quorum_at: Moment
    members: list[Member]
    stamps: dict[str, Stamps]
    started: dict[str, float]
    """By member: when the fork server forked its replacement, or gave a spare process its rank."""
    log_tail: list[Line]
    closed: bool = False
    """Later failures belong to another incident, although no quorum has ended this one."""
    standstill: Duration = 0.0
    """If a node was lost while no lighthouse watched it: seconds from the job's last step to the first failure."""
    ended_generation: Iteration = -1
    """If all processes were restarted: the generation of the old ones."""
    last_step: Iteration = -1
    """The finished steps known to the coordinator at the incident. After a power cut, the last few are missing."""
    last_step_date: Moment = -1.0
    """The Unix time at which the coordinator learned of ``last_step``."""
    longest_pause: Duration = 0.0
    """Seconds from ``last_step_date`` to the new processes' first step. Used if no rank knows its ``Stamps.pause``."""
    outcome: Short = ""
    """What the coordinator has decided, as a code of ``decisions.py``."""


class Incidents(Message, frozen=True):
    """The coordinator tells the incidents of a job, oldest first."""

    type_id = 45
    direction = "coordinator -> operator"
    request: Count
    job: Name
    incidents: list[Incident]
    dates: list[Moment] = []
    """Unix time of each incident; -1 if unknown."""
    checks: list[ResumeCheck] = []
    """The latest verdicts on the job's resumes and its first difference, oldest first."""


class EarlierJob(Part, frozen=True):
    """How the ranks of a lost master have known their job.

    Attributes:
        name: the job's name under its first master.
        masters: the number of masters that it has had.
        seed: the value of ``SEAMARK_AUTO_RESUME``; empty if it had none.
        settings: a digest of the settings that its hosts had to agree on.
    """

    name: Name
    masters: Count
    seed: Short
    settings: Short


class RunHistory(Part, frozen=True):
    """The incidents and verdicts of a job whose master is gone, as the command of another host has kept them.

    Attributes:
        job: the job's name under that master.
        count: the number of all incidents, and ``outcomes`` that of the decided ones. Their records may be fewer.
        incidents: the latest records, oldest first. ``dates`` has their Unix times by number.
        checks: the verdicts that the job has kept. ``verdicts`` and ``continues_from`` are as in ``CheckSummary``.
        generation: that of the last workers; -1 if that master has started none.
        step: the last step that the command has heard of, at the Unix time ``step_date``.
        end_date: the Unix time of the master's last message.
        preemption: why the master has left; empty if it was lost.
    """

    job: Name
    count: Count = 0
    outcomes: dict[Short, Count] = {}
    incidents: list[Incident] = []
    dates: dict[int, float] = {}
    checks: list[ResumeCheck] = []
    verdicts: dict[Short, Count] = {}
    continues_from: Count = 0
    generation: Iteration = -1
    step: Count = 0
    step_date: Moment = -1.0
    end_date: Moment = -1.0
    preemption: Text = ""


class StatusRequest(Message, frozen=True):
    """An operator asks a daemon for its status. The coordinator and the lighthouse have different answers."""

    type_id = 46
    direction = "operator -> coordinator | lighthouse"
    answer = "CoordinatorStatus | LighthouseStatus"
    request: Count


class NodeStatus(Part, frozen=True):
    """A node and its slots, as the coordinator knows them."""

    node: Name
    slots: Count
    used: Count
    draining: Remark = ""
    refused: dict[str, int] = {}
    """Messages of workers that the agent has refused, by reason."""
    unhealthy: Remark = ""
    refused_ago: dict[str, float] = {}
    """Seconds since each counter in ``refused`` last increased."""
    software: Short = ""
    """The agent's release and revision."""
    state: Short = ""
    """up, draining, drained, unhealthy, quarantined, lost or left; empty if the node has no record."""
    reason: Remark = ""
    """Why the node is in this state."""
    since: Moment = -1.0
    """Unix time of the last change of ``state``."""
    faults: Count = 0
    """How many faults the node and its ranks had in the last seven days."""
    gpus: list[str] = []
    """The GPUs that its agent has for jobs."""
    free_gpus: list[str] = []
    """The entries of ``gpus`` that no rank and no other program has."""
    held_gpus: list[str] = []
    """The entries of ``gpus`` that only other programs have."""
    problems: list[Text] = []
    """What is wrong on the node at this moment. Unlike ``unhealthy``, this does not keep jobs away."""
    host: Short = ""
    """The IP address of its agent."""
    quarantine: Text = ""
    """Why the node is quarantined. It takes no jobs until ``seamark undrain``, whatever its state."""


class NodeEventsRequest(Message, frozen=True):
    """An operator asks the coordinator what has happened to a node."""

    type_id = 116
    direction = "operator -> coordinator"
    answer = "NodeEvents | Refused"
    request: Count
    node: Name


class NodeEvent(Part, frozen=True):
    """Something that has happened to a node, at a Unix time.

    ``kind`` is a new state of the node (see ``NodeStatus``), ``fault`` for one of a rank, ``evidence`` for a fault
    that may come from the hardware, ``trial`` if a job leaves to see whether its faults end, or ``cleared`` for the
    end of a quarantine or a trial.
    """

    at: Moment
    kind: Short
    text: Text
    job: Short = ""
    rank: Annotated[int, Meta(ge=-1)] = -1


class NodeEvents(Message, frozen=True):
    """The coordinator tells the latest events of a node, oldest first."""

    type_id = 117
    direction = "coordinator -> operator"
    request: Count
    node: Name
    events: list[NodeEvent]


class GpuUse(Part, frozen=True):
    """A rank, and the GPU that it has."""

    node: Name
    gpu: str
    job: Name
    rank: Count


class MemberStatus(Part, frozen=True):
    """A worker of a running job. ``step`` is -1 before its first report of progress."""

    member: Name
    rank: Count
    node: Name
    pid: Count
    alive: bool
    step: Annotated[int, Meta(ge=-1)]


class SlotHolder(Part, frozen=True):
    """A job that occupies slots for which another job is waiting."""

    job: Name
    slots: Count
    since: Moment
    """The Unix time since which the job has held slots; -1 if unknown."""


class JobDetails(Part, frozen=True):
    """Who submitted a job and when, and what it waits for."""

    user: Remark = ""
    submitted_at: Moment = -1.0
    """The Unix time at which the job was submitted."""
    lacks: Count = 0
    """How many more slots must become free for the job to start; 0 if it is not waiting for other jobs' slots."""
    holders: list[SlotHolder] = []
    finished: list[Name] = []
    """Members of a running job that have ended and are not missed."""
    command: Remark = ""
    """The script and its arguments, without the values that may be secret."""


class HeadStatus(Part, frozen=True):
    """A lighthouse or coordinator of a cluster with several heads."""

    role: Short
    address: Text
    seen: Duration
    """Seconds since this daemon's last heartbeat in the database, or since the leader's start if there was none."""
    leads: bool = False
    waits: bool = False
    """Whether this head is a standby that is ready to take over immediately."""


class CoordinatorStatus(Message, frozen=True):
    """The coordinator's state. ``trouble`` is empty, or says what the coordinator can't do and how to repair it."""

    type_id = 47
    direction = "coordinator -> operator"
    request: Count
    epoch: Count
    software: Remark
    pid: Count
    uptime: Duration
    trouble: Text
    nodes: list[NodeStatus]
    jobs: list[JobStatus]
    members: dict[str, list[MemberStatus]]
    commits: Count = 0
    """Transactions of the database since the start."""
    dropped: dict[str, int] = {}
    """Connections and messages that were refused, and frames that were not a message, by reason."""
    dropped_ago: dict[str, float] = {}
    """Seconds since each counter in ``dropped`` last increased."""
    users: dict[str, str] = {}
    """The user of each job that does not belong to the cluster's owner, keyed by job name."""
    absent_nodes: list[NodeStatus] = []
    """Nodes that are lost, and those that have left within a day. They are not in ``nodes``."""
    heads: list[HeadStatus] = []
    """The daemons of a cluster with a standby head."""
    details: dict[str, JobDetails] = {}
    """Who submitted each job and what it waits for, keyed by job name."""
    gpus: list[GpuUse] = []
    incarnation: Text = ""
    """Identifies this start of a coordinator that runs inside the master's ``seamark run``; empty for all others."""


class NodeHealth(Part, frozen=True):
    """A node's heartbeat, as the lighthouse sees it. ``verdict``: empty, "agent down", "frozen" or "cut off"."""

    node: Name
    beat_age: Duration
    verdict: Short


class LighthouseStatus(Message, frozen=True):
    """The lighthouse's state. ``sentence`` is empty, unless many nodes are silent at once."""

    type_id = 48
    direction = "lighthouse -> operator"
    request: Count
    epoch: Count
    software: Remark
    pid: Count
    uptime: Duration
    sentence: Text
    nodes: list[NodeHealth]
    waiting: dict[str, Text]
    """By job: what its quorum waits for."""
    groups: list[GroupStatus]
    dropped: dict[str, int]
    """Connections and messages that were refused, and frames that were not a message, by reason."""
    beat_interval: Duration
    """Seconds between two heartbeats of a node in a cluster of this size."""
    lateness: Duration
    """The maximum delay of the lighthouse's timer, in seconds, in the last ten seconds or more."""
    wall_clock: Moment
    """Unix time of this answer: shows whether the clocks of the hosts agree (``seamark doctor``)."""
    dropped_ago: dict[str, float] = {}
    """Seconds since each number in ``dropped`` last rose."""
    clock: Moment = -1.0
    """The lighthouse's monotonic time at ``wall_clock``, which lets any host convert event times to dates."""


class InjectFailure(Message, frozen=True):
    """An operator asks the lighthouse to publish a failure of this member, as a drill."""

    type_id = 65
    direction = "operator -> lighthouse"
    answer = "Acknowledged | Refused"
    request: Count
    job: Name
    group: Name
    member: Name
