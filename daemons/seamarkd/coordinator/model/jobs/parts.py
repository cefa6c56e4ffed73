"""The parts of a job's state, one for each subject."""

from __future__ import annotations

import math
from typing import Literal

from msgspec import Struct, field

from seamark._protocol import messages
from seamark._protocol.messages import DatasetStatus, Failure, Note, Slot, StepLoss, StoreAddress, StoreLost
from seamarkd.common.effects import Send
from seamarkd.coordinator.model.failures.drill import Drill
from seamarkd.coordinator.model.failures.outages import Outage
from seamarkd.coordinator.model.failures.restart_limits import Progress, RestartBudget
from seamarkd.coordinator.model.failures.restore_errors import RestoreErrors
from seamarkd.coordinator.model.jobs.slot_index import SlotIndex
from seamarkd.coordinator.model.training.saves import Disks, Incomplete, Trainings

State = Literal[
    "PENDING", "STARTING", "RUNNING", "RESTARTING", "STOPPING", "SUCCEEDED", "FAILED", "ABORTED", "CANCELLED"
]
NOT_ENDED = -1.0
"""``Ending.at`` of a job that has not ended. A job that ended before the host booted has another negative time."""
ROUTINE_SENTENCES = {
    messages.IS_SUBMITTED: "waits for nodes",
    messages.IS_PREPARING: "starts the fork servers and the TCPStore",
    messages.IS_IMPORTING: "starts the fork servers (they import torch) and the TCPStore",
    messages.IS_STARTING: "starts the workers",
    messages.IS_RUNNING: "runs",
    messages.IS_UNHEARD: "waits to hear from its nodes",
    messages.HAS_COMPLETED: "all ranks completed",
    messages.IS_STOPPING: "stops the workers",
}
"""The sentences of the activities that need no details."""


class Origin(Struct):
    """Who has submitted a job, when, and from where."""

    submitted_at: float
    submission: str = ""
    user: str = ""
    """The guest of a shared cluster who submitted the job; empty for the cluster's own user."""
    submitter: str = ""
    """The login name reported by the command that submitted the job."""
    began_at: float = -1.0
    """Unix time of the submission; -1 if it is not known."""
    commands: dict[str, str] = field(default_factory=dict)
    """By submission id: the host of a command, if the job's command is started on each host (``user_requests.py``)."""
    command: str = ""
    """See ``JobDetails.command``."""
    resume: messages.Resume = ""
    variables: messages.StoredVariables | None = None


class Texts(Struct):
    """What a job tells its user while it is active."""

    activity: str = messages.IS_SUBMITTED
    """What the job does, as a code of ``decisions.py``. Decisions read this, and never ``sentence``."""
    sentence: str = ROUTINE_SENTENCES[messages.IS_SUBMITTED]
    """What the job does, in words for the user. Set both with `begin` or `say`."""
    notice: str = ""
    firewall_notice: str = ""
    """The latest ``notice`` about a firewall, which is withdrawn when the nodes reach each other."""
    shared_gpus: str = ""
    """A warning that names the GPUs which the job shares with other jobs; empty if it shares none."""
    notes: list[str] = field(default_factory=list)
    """Warnings and other notes about the job for the user; see ``notes.py``."""
    coded_notes: list[Note] = field(default_factory=list)
    """The entries of ``notes`` that have a code or suggest options."""

    def begin(self, activity: str) -> None:
        """Sets one of the activities of ``ROUTINE_SENTENCES``."""
        self.say(ROUTINE_SENTENCES[activity], activity)

    def say(self, sentence: str, activity: str = messages.IS_OTHERWISE_BUSY) -> None:
        """Sets what the job does, in words and as a code."""
        self.sentence = sentence
        self.activity = activity


class Ending(Struct):
    """How and why a job ends."""

    outcome: State = "FAILED"
    """The state that follows when all workers of a stopping job have stopped."""
    result: str = ""
    code: str = ""
    """Why the job ends, as a code of ``advice.py`` or ``decisions.py``."""
    options: tuple[str, ...] = ()
    """The words that ``result`` suggests adding to the command."""
    provisional_result: str = ""
    """Set when no restart is left: the job ends with this result, unless its nodes find a new checkpoint."""
    at: float = NOT_ENDED
    has_ended_unseen: bool = False
    """Whether a restored coordinator has ended the job because no node reported it."""
    awaits_master: bool = False
    """See ``JobStatus.awaits_master``."""
    log_tail: list[str] = field(default_factory=list)
    failed_shard_lines: list[str] = field(default_factory=list)
    """The log lines of the latest failure after which a shard was given up."""


class Script(Struct):
    """Which parts of Seamark a job's script uses."""

    wrapped: bool = False
    was_wrapped: bool = False
    """An earlier generation has used ``seamark.Wrapper``."""
    tracked: bool = False
    """The script uses ``seamark.track``, so its state is in the memory of its hosts."""
    commits_steps: bool = False
    """Whether a rank has reported a committed training step. If so, pings don't count as steps."""
    limits_itself: bool = False
    """The script limits its restarts in process, with ``RetryController``."""
    state_version: int = 0
    """Version of the state that the workers share (``call.state_dict``)."""
    state_text: str = ""


class Pause(Struct, frozen=True):
    """The pause of a job that makes room for one with a higher priority; see ``nodes/priorities.py``."""

    urgent: str
    """The name of the job that gets the room."""
    grace: float
    """The seconds that the ranks have to finish their step and to save."""
    nodes: tuple[str, ...] = ()
    """The nodes to which the job returns, in the order of its ranks; empty if any node can read its state."""


class Places(Struct):
    """What a job has or had on its nodes, besides its slots."""

    placement: int = 0
    started_placement: int = 0
    """The latest placement whose workers have all started. A node that does not know these workers has rebooted."""
    placed_at: float = -1.0
    """Unix time since which the job has slots."""
    queued_since: float = -1.0
    """When the job went back to the queue, because no node had room for its next start; negative if it never did."""
    pause: Pause | None = None
    """Set from the order to pause until the job has slots again."""
    most_ranks: int = 0
    """The largest number of ranks in this generation."""
    gpus: dict[str, list[str]] = field(default_factory=dict)
    """The job's GPUs by node (``nodes/gpus.py``). An entry counts only while the job has slots on that node."""
    only_on: list[str] = field(default_factory=list)
    """The nodes that may run the job; empty for all. See ``adoption.adopted``."""
    former_nodes: set[str] = field(default_factory=set)
    """Nodes that the job has left. Workers that may still run there are stopped when the node is back."""
    indexed_slots: SlotIndex = field(default_factory=lambda: SlotIndex([]))
    """The cache of ``slot_index``."""


class Ranks(Struct):
    """Which ranks of a job have ended, and the orders that their nodes have yet to answer."""

    finished: set[str] = field(default_factory=set)
    discarded: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    """Members that were lost and are not replaced."""
    completed: bool = False
    """The function has returned on all ranks. A rank that is lost from now on counts as finished."""
    exited: dict[str, str] = field(default_factory=dict)
    """By incarnation: members whose exits were handled."""
    held_answers: list[Send] = field(default_factory=list)
    """The acknowledgements of ranks that have finished, until the job is stored with them."""
    request: int = 0
    roster_request: int = 0
    roster_due: float = 0.0
    nodes_to_stop: set[str] = field(default_factory=set)
    """Nodes that have not yet stopped their workers."""
    stop_deadline: float = 0.0


class TcpStore(Struct):
    """Where a job's TCPStore is, and the search for a new one."""

    address: StoreAddress = field(default_factory=StoreAddress)
    node: str = ""
    master_addr: str = ""
    master_port: int = 0
    next_node: str = ""
    """The node that was asked for the TCPStore and has not answered yet."""
    refusals: dict[str, str] = field(default_factory=dict)
    check_at: float = 0.0
    lost_message: StoreLost | None = None
    """The ``StoreLost`` message that is resent until the lighthouse acknowledges it."""
    missing_since: float = -1.0
    """When a rank first found no TCPStore since the last step; negative if none did."""


class Quorum(Struct):
    """What the lighthouse has said about a job."""

    last_event: tuple[int, int] = (0, 0)
    """Epoch and number of the lighthouse's last event that was handled. A snapshot may repeat events."""
    waiting_since: float = -1.0
    """Since when the ranks wait for a quorum; negative if they don't."""


class Steps(Struct):
    """How far a job's ranks have come."""

    pings: dict[str, int] = field(default_factory=dict)
    """By member: how often its process has called ``ping()``."""
    by_member: dict[str, int] = field(default_factory=dict)
    """Each member's committed steps if the job reports them, and otherwise its number of pings."""
    last: int = 0
    """The highest step in the latest report. It is kept across a restart until the ranks report another."""
    last_date: float = -1.0
    """Unix time of the latest report with a new step; -1 before the first."""
    last_at: float = 0.0
    losses: list[StepLoss] = field(default_factory=list)
    """Some losses of rank 0, in the order of their arrival. They are stored only with other changes of the job."""


class Saves(Struct):
    """What a job and earlier jobs have saved."""

    checkpoint: int = 0
    has_checkpoint_file: bool = False
    """A node has found a checkpoint in ``--checkpoint-dir``, which may be from an earlier job."""
    unread: str = ""
    """The place of the job's checkpoints, until its command has read it. So long, empty ``disks`` prove nothing."""
    earlier_state: str = ""
    """The directory with a state of an earlier job, as a rank has named it in the report of an outage."""
    disks: Disks = field(default_factory=dict)
    trainings: Trainings = field(default_factory=dict)
    incomplete: Incomplete = field(default_factory=dict)


class Restart(Struct):
    """Why a job restarts, and what limits its restarts."""

    budget: RestartBudget
    progress: Progress = field(default_factory=Progress)
    failed_starts: int = 0
    """Number of consecutive starts that failed quickly and without a step."""
    at: float = 0.0
    """When the back-off after failed starts ends."""
    interruption: Failure | None = None
    """Why all workers are being restarted, until that has its incident (``failures/interruptions.py``)."""
    reason: str = ""
    after_fault: bool = False
    """A fault has caused the current restart, and no rank could finish a step any more."""
    hangs: bool = False
    """The workers of this generation are stopped because of a hang."""
    drill: Drill | None = None
    """The drill of ``--drill``, once it has begun or was called off."""
    restore_errors: RestoreErrors = RestoreErrors()
    bad_batch_in: int = -1
    """The last iteration whose exception was charged to a shard, which has limits of its own."""
    generation_started_at: float = 0.0
    iteration_started_at: float = 0.0


class Outages(Struct):
    """The outages of storage and services that a job's ranks have met."""

    latest: Outage | None = None
    """The latest outage of the network or of storage. It is over once a later generation has made progress."""
    errors: dict[str, str] = field(default_factory=dict)
    """By member: the exception of an outage that has ended its script in this generation; empty for a lost peer."""
    bucket_failed_in: int = -1
    """The latest generation in which a rank has ended because the job's own bucket did not answer."""


class Network(Struct):
    """What is known and asked about the connections and the health of a job's nodes."""

    suspected_nodes: dict[str, float] = field(default_factory=dict)
    """When each node that the job waits for, or has just waited for, was last silent (``handlers/silent_hosts.py``)."""
    reconnected_by: float = -math.inf
    """When the ranks' connections should work again, after the last silence of a node."""
    probed_at: float = -math.inf
    """When the job's nodes were last asked whether they reach each other."""
    checks_expected: tuple[float, list[Slot] | None] = (-math.inf, None)
    """When the health checks of all the job's nodes were last expected after a fault, and its slots at that time."""


class Data(Struct):
    """A job's data sets, and the copies of their records."""

    datasets: list[DatasetStatus] = field(default_factory=list)
    """The progress of each data set when the job ended."""
    inputs: dict[str, str] = field(default_factory=dict)
    """By data set: a fingerprint of its inputs."""
    unopened: dict[str, bool] = field(default_factory=dict)
    """Data sets of the previous run that no rank has opened yet; see ``PreviousDatasets.unopened``."""
    previous_runs: list[str] = field(default_factory=list)
    """Submission ids of the runs that this one continues, the latest last."""
    books: str = ""
    """The directory of ``--books``, which gets copies of the job's part of the database; empty for none."""
    copying_since: float = -1.0
    """Since when the ended job waits for its last copy; negative if it does not."""
    copy_error: str = ""


class Spares(Struct):
    """The free nodes that are kept warm for a job; see ``nodes/spares.py``."""

    warm: dict[str, Literal["ordered", "starting", "ready"]] = field(default_factory=dict)
    """The nodes that run the job's fork server or were asked to start it."""
    failures: dict[str, float] = field(default_factory=dict)
    """By node: when a warm fork server has failed there."""
    review_at: float = -1.0
    """When warm nodes are looked for again; negative before the job's first tick."""
    lack_imports: set[str] = field(default_factory=set)
    """Warm nodes that have not been told what the workers import."""
    ask_imports_at: float = 0.0
