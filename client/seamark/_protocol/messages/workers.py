"""A worker process: its messages to its agent, and its agent's reports to the coordinator."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from seamark._protocol.messages.base import (
    Count,
    Duration,
    Given,
    Iteration,
    Message,
    Moment,
    Name,
    Part,
    Remark,
    SharedText,
    Short,
    Text,
)
from seamark._protocol.messages.pace import StepTime
from seamark._protocol.messages.protection import SnapshotReport
from seamark._protocol.messages.waits import Stall


class WorkerHello(Message, frozen=True):
    """A worker introduces itself to its agent, which answers ``Welcome``. ``wrapped``: it uses the restart wrapper."""

    type_id = 7
    direction = "worker -> agent"
    answer = "Welcome | Refused"
    job: Name
    member: Name
    incarnation: Name
    pid: Count
    wrapped: bool


class RankLaunched(Message, frozen=True):
    """A rank that a worker has launched tells the agent that it is listed on the worker's progress page."""

    type_id = 18
    direction = "worker -> agent"
    answer = "Acknowledged"
    job: Name
    member: Name
    incarnation: Name


class WorkerStarted(Message, frozen=True):
    """An agent tells the coordinator that a worker process runs, and repeats this until it is acknowledged."""

    type_id = 53
    direction = "agent -> coordinator"
    answer = "Acknowledged"
    request: Count
    job: Name
    generation: Count
    member: Name
    incarnation: Name
    pid: Count
    forked_at: Moment
    replaces: Short
    node: Short = ""


class WorkerRegistered(Message, frozen=True):
    """An agent tells the coordinator that a worker uses the restart wrapper, which the policy must allow."""

    type_id = 55
    direction = "agent -> coordinator"
    job: Name
    member: Name
    incarnation: Name


class WorkerExited(Message, frozen=True):
    """An agent tells the coordinator that a worker has ended, and repeats this until it is acknowledged.

    ``status``: the exit code, or minus the signal. ``replacement``: the incarnation that replaces the worker.
    ``discarded``: the job's own rank assignment has left the worker out, which is no failure. ``node``: where it was;
    the member may have moved since. ``iteration``: the latest that the node knows. ``drains``: why the node was drained
    at that time.
    """

    type_id = 54
    direction = "agent -> coordinator"
    answer = "Acknowledged"
    request: Count
    job: Name
    generation: Count
    member: Name
    incarnation: Name
    status: int
    wrapped: bool
    completed: bool
    ordered: bool
    replacement: Short
    log_path: Text
    log_tail: list[Text]
    charged: Count
    discarded: bool = False
    node: Short = ""
    iteration: Iteration = -1
    drains: Remark = ""
    oom_kill: bool = False
    """Whether the kernel's OOM killer has killed one of the cluster's processes on this node since the last exit."""
    hang: Text = ""
    """Why the agent ended a worker that gave no sign of life."""


class Reached(Part, frozen=True):
    """The progress that a rank made during one process lifetime or iteration.

    Attributes:
        iteration, call: which iteration it was, and of which wrapped call.
        steps, optimizer_steps, collectives: how many it made; ``steps`` are calls of ``ping()``.
        saved_step: the last step that it committed or saved; 0 for none.
        has_saved: it saved something, perhaps without saying at which step.
        weights: a checksum of the weights with which it began; 0 if unknown.
        error: a checksum of the exception that ended the iteration.
        interrupted: whether the exception came from another rank.
        limits_itself: the script limits its restarts, with ``RetryController``.
        training: the number of the ``track`` or ``call.live`` in the job that ``saved_step`` belongs to.
        finished: the steps of its latest run that are done; -1 if the agent does not tell them.
    """

    iteration: Count = 0
    call: Count = 0
    steps: Count = 0
    optimizer_steps: Count = 0
    collectives: Count = 0
    saved_step: Count = 0
    has_saved: bool = False
    weights: Count = 0
    error: Count = 0
    interrupted: bool = False
    limits_itself: bool = False
    training: Count = 0
    finished: Iteration = -1


class JobProgress(Message, frozen=True):
    """An agent tells the coordinator the progress of its workers, by member, from their shared pages.

    ``checkpointed_ago``: seconds since the newest checkpoint in the job's directory was finished, by Seamark or another
    program; negative if unknown. ``saving``: by member, the seconds since its start in which it saved checkpoints.
    ``committed``: by member, the step of its live state or replica group; ``step`` counts the pings of a process.
    ``reached``: a worker has ended, or has left an iteration after a fault.
    ``stepped_ago``: seconds since the node's last step, for a new coordinator; negative if it is not told.
    ``tracked``: a worker uses ``seamark.track``.
    ``times``: by member, the steps that were measured since the last report.
    ``snapshots``: from the node of rank 0, if they have changed.
    ``between_loops``: the workers are outside of their training loops, so no steps are expected.
    ``stalls``: by member, what its ranks do, if one of them makes no progress. The agent repeats this while it lasts.
    """

    type_id = 56
    direction = "agent -> coordinator"
    job: Name
    step: dict[str, int]
    checkpoint: dict[str, int]
    checkpointed_ago: Moment = -1.0
    saving: dict[str, float] = {}
    committed: dict[str, int] = {}
    reached: Reached | None = None
    stepped_ago: Moment = -1.0
    tracked: bool = False
    times: dict[str, list[StepTime]] = {}
    snapshots: SnapshotReport | None = None
    between_loops: bool = False
    stalls: dict[str, list[Stall]] = {}


class Stamps(Part, frozen=True):
    """When one worker passed the steps of a restart, in monotonic seconds of its host; -1.0: not observed."""

    told: Moment = -1.0
    aborted: Moment = -1.0
    left: Moment = -1.0
    joined: Moment = -1.0
    answered: Moment = -1.0
    group_ready: Moment = -1.0
    first_step: Moment = -1.0
    state_agreed: Moment = -1.0
    """The ranks have agreed which of them have the training state (``CallWrapper.live``)."""
    state_ready: Moment = -1.0
    repeated_steps: Iteration = -1
    """Committed steps that all ranks compute again; -1: not known."""
    state_source: Short = ""
    """Where the rank's state has come from (``CallWrapper.state_source``); empty: not known."""
    step: Iteration = -1
    """The number of finished steps in the restored state; -1 if unknown."""
    pause: Duration = 0.0
    """Seconds from the last step before the restart to the first one after it; 0 if the rank's host can't tell."""


class Joined(Part, frozen=True):
    """The last collective that a rank has joined in a process group: its number there, and its name in torch."""

    number: Count
    name: Remark = ""


class Whereabouts(Part, frozen=True):
    """Where a rank was when a hang ended its iteration.

    Attributes:
        rank: in that iteration.
        stack: the main thread's calls in the user's code, innermost first: ``train.py:41 in load_batch``.
        waits_in: the function of ``torch.distributed`` in which it waited; empty if in none.
        joined: by process group; None if the rank did not answer.
        seen: what its agent saw from outside; empty if the rank has answered.
    """

    rank: Count
    stack: Annotated[list[Remark], Meta(max_length=20)] = []
    waits_in: Remark = ""
    joined: dict[Short, Joined] | None = None
    seen: Remark = ""


class Timeline(Message, frozen=True):
    """A worker reports the timeline of a restart, from the fault to the next step, to the coordinator via its agent.

    With ``whereabouts`` the message comes at once, from the worker or from its agent, and says nothing else.
    ``plain_loop``: it is about a loop outside of the wrapper, which has no iterations.
    """

    type_id = 57
    direction = "worker -> agent -> coordinator"
    job: Name
    member: Name
    incarnation: Name
    ended_iteration: Iteration
    iteration: Count
    stamps: Stamps
    whereabouts: Whereabouts | None = None
    plain_loop: bool = False


class SharedState(Message, frozen=True):
    """A worker passes on the job's shared state as JSON, so that the coordinator has a copy if the TCPStore is lost."""

    type_id = 27
    direction = "worker -> agent -> coordinator"
    job: Name
    member: Name
    incarnation: Name
    version: Count
    text: SharedText


class MemberStuck(Message, frozen=True):
    """A worker can't leave its function, and asks its agent to end and replace it."""

    type_id = 15
    direction = "worker -> agent"
    job: Name
    member: Name
    incarnation: Name


class AbortJob(Message, frozen=True):
    """A worker asks to end the whole job (``RestartAbort``). Without a coordinator, the lighthouse tells all agents.

    ``code`` is one of those in ``advice.py``. ``options`` are the words that ``reason`` suggests adding to the command.
    """

    type_id = 25
    direction = "worker -> agent -> coordinator | lighthouse"
    job: Name
    member: Name
    incarnation: Name
    reason: Text
    code: Short = ""
    options: tuple[Given, ...] = ()


class JobAborted(Message, frozen=True):
    """Tells an agent or a worker that the whole job was ended: each worker ends with exit code 130."""

    type_id = 26
    direction = "agent -> worker; lighthouse -> agent"
    job: Name
    reason: Text
