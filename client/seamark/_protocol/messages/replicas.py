"""Replica groups: messages of their managers, ranks and the lighthouse."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from seamark._protocol.messages.base import Count, Duration, Given, Message, Moment, Name, Part, QuorumId, Short, Text
from seamark._protocol.messages.ranks import Recipient


class Replica(Part, frozen=True):
    """A replica group, as it joins and as a quorum lists it (torchft's quorum member).

    ``address`` is where the manager of its rank 0 listens: for the other ranks of the group, for groups that heal from
    it, and for the lighthouse's probe. ``incarnation`` is that manager's. If the manager runs in a worker of an agent,
    it is the worker's incarnation, ``#`` and a name within the process. ``data`` is the caller's. ``committed_in`` is
    the quorum in which the last step was committed; 0 for a state from elsewhere, such as a checkpoint. With ``step``
    it identifies the state of the group.
    """

    replica_id: Name
    incarnation: Name
    address: Short
    store_address: Short
    step: Count
    world_size: Annotated[int, Meta(ge=1, le=1_000_000)]
    shrink_only: bool = False
    commit_failures: Count = 0
    data: Given = ""
    committed_in: QuorumId = 0


class ReplicaBeat(Message, frozen=True):
    """The manager of a replica group's rank 0 sends a heartbeat to the lighthouse, which answers each.

    ``waiting`` is the request that the manager waits for, 0 if none: so the lighthouse notices a withdrawal that was
    lost. ``seen`` is the number of the last failure that the manager received in this epoch. The lighthouse pushes
    later ones again.
    """

    type_id = 60
    direction = "manager -> lighthouse"
    answer = "BeatAnswer | Refused"
    job: Name
    replica_id: Name
    incarnation: Name
    address: Short
    sequence: Count
    step: Count
    waiting: Count = 0
    seen: Count = 0


class ReplicaJoin(Message, frozen=True):
    """A replica group asks the lighthouse for the next quorum, and waits. The request also counts as a heartbeat.

    ``quorum_id`` and ``quorum_members`` are of its last quorum, as in ``Join``. ``min_members`` and ``join_timeout``
    must be the same in all requests for one quorum that set them; if all have the join timeout -1, the lighthouse's
    counts. The quorum waits for ``target_members`` (0: no such number) up to the join timeout, and for no more.
    """

    type_id = 61
    direction = "manager -> lighthouse"
    answer = "ReplicaQuorum | QuorumReset | Refused"
    job: Name
    request: Count
    replica: Replica
    quorum_id: QuorumId
    quorum_members: list[Name]
    min_members: Count = 0
    target_members: Count = 0
    join_timeout: Moment = -1.0


class ReplicaQuorum(Message, frozen=True):
    """The lighthouse answers the waiting replica groups, once for each connection; participants are sorted by id."""

    type_id = 62
    direction = "lighthouse -> manager"
    passed_on = True
    job: Name
    recipients: list[Recipient]
    quorum_id: QuorumId
    participants: list[Replica]


class ReplicaWithdraw(Message, frozen=True):
    """A replica group has given up waiting for this request; the lighthouse acknowledges that."""

    type_id = 63
    direction = "manager -> lighthouse"
    answer = "Acknowledged"
    job: Name
    replica_id: Name
    incarnation: Name
    request: Count


class ReplicaLeave(Message, frozen=True):
    """A replica group ends as planned, so that the others don't wait for it; the lighthouse acknowledges that."""

    type_id = 64
    direction = "manager -> lighthouse"
    answer = "Acknowledged"
    job: Name
    request: Count
    replica_id: Name
    incarnation: Name
    reason: Text


class RankJoin(Message, frozen=True):
    """A rank of a replica group asks its manager for the next quorum. The manager asks the lighthouse when all ranks
    have.

    ``state_address`` is where other groups can fetch this rank's state. ``committed_in`` is as in ``Replica``, and the
    limits are as in ``ReplicaJoin``; ``timeout`` is the caller's.
    """

    type_id = 66
    direction = "rank -> its manager"
    answer = "RankQuorum | Refused"
    request: Count
    group_rank: Count
    step: Count
    state_address: Short
    shrink_only: bool
    commit_failures: Count
    min_members: Count
    target_members: Count
    join_timeout: Moment
    timeout: Duration
    data: Given = ""
    committed_in: QuorumId = 0


class RankQuorum(Message, frozen=True):
    """The manager tells a rank the quorum of its replica group."""

    type_id = 67
    direction = "manager -> rank"
    request: Count
    quorum_id: QuorumId
    participants: list[Replica]


class CommitVote(Message, frozen=True):
    """A rank tells its manager whether this step of this quorum can be committed, and waits for the decision."""

    type_id = 68
    direction = "rank -> its manager"
    answer = "CommitDecision | Refused"
    request: Count
    group_rank: Count
    quorum_id: QuorumId
    step: Count
    commit: bool
    timeout: Duration


class CommitDecision(Message, frozen=True):
    """The manager tells a rank the result of the vote: ``commit`` if all ranks of the group were for it."""

    type_id = 69
    direction = "manager -> rank"
    request: Count
    commit: bool


class StateAddressRequest(Message, frozen=True):
    """A rank that heals asks the manager of another replica group where the same rank there offers its state."""

    type_id = 70
    direction = "rank -> another manager"
    answer = "StateAddress | Refused"
    request: Count
    group_rank: Count


class StateAddress(Message, frozen=True):
    """The manager answers where the state of that rank can be fetched."""

    type_id = 71
    direction = "manager -> rank"
    request: Count
    address: Short
