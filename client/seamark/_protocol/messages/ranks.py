"""The group of a job's ranks: starts, losses and faults of its members, and their quorum."""

from __future__ import annotations

from typing import Literal

from seamark._protocol.messages.base import (
    Count,
    Iteration,
    Message,
    Moment,
    Name,
    Part,
    QuorumId,
    Short,
    Text,
)
from seamark._protocol.messages.jobs import StoreAddress
from seamark._protocol.messages.waits import Stall


class Cause(Part, frozen=True):
    """Why a member was lost or had a fault.

    ``kind``: exit (``status`` is the code), signal (``status`` is its number), exception, store (the TCPStore service
    was lost), node (its host was lost), stuck (it could not leave the function), heartbeat (no heartbeat for the
    timeout), gone (the host lives, the process does not), left (it has said so), discarded (the job's own rank
    assignment has left it out), hang (no sign of life for its timeout), joined (no failure: a missing rank has come,
    and all begin again together), injected (a drill), restart (no failure: the coordinator has restarted all workers
    for a reason of its own).

    ``communication`` marks an exception that only says that a peer went away, and so seldom is the cause. ``code``
    is one of ``cause_codes.py``. ``is_own`` marks an exception of the wrapped function that is expected to come again,
    unless the function makes progress.
    """

    kind: Literal[
        "exit",
        "signal",
        "exception",
        "store",
        "node",
        "stuck",
        "heartbeat",
        "gone",
        "left",
        "discarded",
        "hang",
        "joined",
        "injected",
        "restart",
    ]
    status: int = 0
    text: Text = ""
    communication: bool = False
    code: Short = ""
    is_own: bool = False


class Member(Part, frozen=True):
    """A member of an answered quorum; members are in the order of their ranks."""

    member: Name
    incarnation: Name
    initial_rank: Count
    node: Name
    local_rank: Count
    keys: dict[str, str] = {}


class Recipient(Part, frozen=True):
    """A member that an answer is for. An agent gets one answer for all its members."""

    member: Name
    incarnation: Name
    request: Count


class MemberStarted(Message, frozen=True):
    """An agent tells the lighthouse that a member has a new process, and repeats this until it is acknowledged.

    The next quorum waits for the process, up to the start timeout. ``placement`` is of the latest roster that the agent
    has. A lighthouse that does not have this roster yet does not answer.
    """

    type_id = 11
    direction = "agent -> lighthouse"
    answer = "Acknowledged | Refused"
    request: Count
    job: Name
    generation: Count
    member: Name
    incarnation: Name
    node: Name
    placement: Count = 0


class LastQuorum(Message, frozen=True):
    """An agent tells a restarted lighthouse the last quorum that its workers know, until it is acknowledged.

    If they know none, ``quorum_id`` is 0 and ``members`` is empty. The lighthouse waits for this answer, too.
    """

    type_id = 16
    direction = "agent -> lighthouse"
    answer = "Acknowledged | Refused"
    request: Count
    job: Name
    generation: Count
    quorum_id: QuorumId
    iteration: Iteration
    restarts: Count
    members: list[Name]
    completed: bool
    node: Name
    call: Count = 0


class MemberLost(Message, frozen=True):
    """An agent tells the lighthouse that a worker is dying or dead, until it is acknowledged.

    ``replacement``: the incarnation that replaces the worker, if there is one. ``node``: where the worker was; the
    member may have moved since.
    """

    type_id = 12
    direction = "agent -> lighthouse"
    answer = "Acknowledged | Refused"
    request: Count
    job: Name
    generation: Count
    member: Name
    incarnation: Name
    cause: Cause
    occurred_at: Moment
    detected_at: Moment
    detector: Short
    replacement: Short = ""
    node: Short = ""


class MemberFaulted(Message, frozen=True):
    """A worker tells the lighthouse, through its agent, that an exception has ended its function.

    It will join again.
    """

    type_id = 13
    direction = "worker -> agent -> lighthouse"
    answer = ""
    job: Name
    member: Name
    incarnation: Name
    iteration: Iteration
    cause: Cause
    occurred_at: Moment


class MemberStalled(Message, frozen=True):
    """An agent tells the lighthouse what a rank in a wrapped function does, for as long as it makes no progress.

    ``step``: how far the function has got in this iteration. ``stall`` is None once the rank makes progress again.
    """

    type_id = 19
    direction = "agent -> lighthouse"
    answer = ""
    job: Name
    member: Name
    incarnation: Name
    iteration: Iteration
    step: Count
    stall: Stall | None


class StoreLost(Message, frozen=True):
    """An agent or the coordinator tells the lighthouse that ``store`` replaces the TCPStore service of a job."""

    type_id = 14
    direction = "agent, coordinator -> lighthouse"
    answer = "Acknowledged | Refused"
    request: Count
    job: Name
    generation: Count
    store: StoreAddress
    detected_at: Moment
    node: Short = ""
    """The node of the new service."""


class Join(Message, frozen=True):
    """A member asks the lighthouse, through its agent, for the next quorum, and waits for the answer.

    ``iteration``, ``restarts``, ``quorum_id`` and ``quorum_members`` are of the last quorum that the process was in
    (-1, 0, 0 and empty before the first). The highest of all requests counts as the previous quorum. ``call`` counts
    the wrapped calls of a process: a process in one call has seen the end of the calls before.
    """

    type_id = 20
    direction = "worker -> agent -> lighthouse"
    answer = "QuorumAnswer | QuorumReset | Completed | Refused"
    job: Name
    group: Name
    generation: Count
    member: Name
    incarnation: Name
    request: Count
    iteration: Iteration
    restarts: Count
    quorum_id: QuorumId
    quorum_members: list[Name]
    commit_failures: Count = 0
    keys: dict[str, str] = {}
    call: Count = 0


class QuorumAnswer(Message, frozen=True):
    """The lighthouse answers the members that wait for the quorum, with one message for each agent."""

    type_id = 21
    direction = "lighthouse -> agent -> worker"
    passed_on = True
    job: Name
    group: Name
    recipients: list[Recipient]
    quorum_id: QuorumId
    generation: Count
    iteration: Count
    restarts: Count
    members: list[Member]
    store: StoreAddress
    call: Count = 0


class QuorumReset(Message, frozen=True):
    """The lighthouse tells waiting members that the membership has changed: they join again within the same call."""

    type_id = 22
    direction = "lighthouse -> agent -> worker"
    job: Name
    group: Name
    recipients: list[Recipient]
    reason: Text


class Complete(Message, frozen=True):
    """A member tells the lighthouse, through its agent, that its function has returned, and waits for the others."""

    type_id = 23
    direction = "worker -> agent -> lighthouse"
    answer = "Completed | QuorumReset | Refused"
    job: Name
    group: Name
    generation: Count
    member: Name
    incarnation: Name
    request: Count
    iteration: Count
    call: Count = 0


class Completed(Message, frozen=True):
    """The lighthouse tells the members that the function has returned on all of them: this wrapped call is over."""

    type_id = 24
    direction = "lighthouse -> agent -> worker"
    job: Name
    group: Name
    recipients: list[Recipient]
    call: Count = 0
