"""Which messages each role may send to each receiver.

The key of a connection decides, never a name in a message. A message that is not in the table is refused. A node's key
can only speak for that node.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args

from seamark._protocol.messages import (
    AbortJob,
    Acknowledged,
    Beat,
    CheckpointShard,
    CommitVote,
    Complete,
    CompleteShard,
    DatasetsRequest,
    DecisionsRequest,
    DrainNode,
    FailShard,
    FollowJob,
    ForgetNode,
    IncidentsRequest,
    InjectFailure,
    JobCode,
    JobEnded,
    JobImports,
    JobProgress,
    JobSignalled,
    Join,
    LastQuorum,
    LeaseShard,
    ListLogs,
    LogList,
    LogPiece,
    MemberFaulted,
    MemberLost,
    MemberStalled,
    MemberStarted,
    MemberStuck,
    Message,
    NodeEventsRequest,
    NodeHello,
    NodeLeft,
    NodeLost,
    NodeRefusals,
    NodesProbed,
    OpenShards,
    PaceRequest,
    PrepareFailed,
    RankJoin,
    RankLaunched,
    RankReport,
    ReadLog,
    ReleaseShard,
    ReplicaBeat,
    ReplicaJoin,
    ReplicaLeave,
    ReplicaWithdraw,
    ReportFailure,
    ReportRequest,
    Roster,
    ShardsRequest,
    SharedState,
    SignalJob,
    SnapshotRequest,
    StateAddressRequest,
    StatusRequest,
    StopJob,
    StoreLost,
    StoreReady,
    SubmissionRequest,
    SubmitJob,
    Timeline,
    WarmReport,
    WorkerExited,
    WorkerHello,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)

KeyRole = Literal["daemon", "node", "operator", "client"]
"""The roles of keys. ``daemon``: the lighthouse and the coordinator. ``node``: one agent, whose node has the key's
name. ``operator``: a person. ``client``: managers of replica groups, listeners, and monitors of
``fork_and_monitor``."""
Role = KeyRole | Literal["worker", "guest"]
"""The role of any sender: a key's role, or ``worker`` or ``guest``, which have no key.

A worker connects to its agent's socket in a private directory. The kernel identifies a guest of a shared cluster by
user id.
"""
KEY_ROLES: tuple[KeyRole, ...] = get_args(KeyRole)

type Receiver = Literal["lighthouse", "coordinator", "agent", "manager"]
"""The receiver of a message: a daemon, or a manager of a replica group."""

_TO_GROUPS = frozenset[type[Message]]({Complete, Join, MemberFaulted, SnapshotRequest})
"""Message types sent from workers to the lighthouse, through their agent."""
_OF_A_NODE = _TO_GROUPS | frozenset[type[Message]](
    {Beat, LastQuorum, MemberLost, MemberStalled, MemberStarted, NodeHello, StoreLost}
)
"""Message types sent from agents to the lighthouse."""
_OF_REPLICAS = frozenset[type[Message]]({ReplicaBeat, ReplicaJoin, ReplicaLeave, ReplicaWithdraw})
"""Message types sent from managers of replica groups to the lighthouse."""
_TO_OWN_AGENT = frozenset[type[Message]](
    {AbortJob, MemberStuck, RankLaunched, RankReport, SharedState, Timeline, WorkerHello}
)
_OF_SHARDS = frozenset[type[Message]](
    {
        CheckpointShard,
        CompleteShard,
        FailShard,
        LeaseShard,
        OpenShards,
        ReleaseShard,
        ReportFailure,
        ShardsRequest,
    }
)
"""Message types sent from workers to the coordinator about data sets, through their agent."""
_TO_COORDINATOR = _OF_SHARDS | frozenset[type[Message]](
    {
        AbortJob,
        Acknowledged,
        Beat,
        JobCode,
        JobImports,
        JobProgress,
        JobSignalled,
        LogList,
        LogPiece,
        NodeHello,
        NodeLeft,
        NodeRefusals,
        NodesProbed,
        PrepareFailed,
        Roster,
        SharedState,
        StoreReady,
        Timeline,
        WarmReport,
        WorkerExited,
        WorkerRegistered,
        RankReport,
        WorkersStopped,
        WorkerStarted,
    }
)
"""Message types sent from agents to the coordinator."""
_QUESTIONS = frozenset[type[Message]](
    {
        DecisionsRequest,
        FollowJob,
        IncidentsRequest,
        ListLogs,
        NodeEventsRequest,
        PaceRequest,
        ReadLog,
        ReportRequest,
        StatusRequest,
    }
)
"""The queries sent by ``seamark status``, ``why``, ``report``, ``logs`` and ``events``.

These commands use a node key if they have no operator key.
"""
ABOUT_ANY_JOB = _QUESTIONS | {SnapshotRequest}
"""Queries that a node's key may send even about jobs that do not run on that node."""
_OF_A_PERSON = _QUESTIONS | frozenset[type[Message]](
    {
        DatasetsRequest,
        DrainNode,
        ForgetNode,
        ShardsRequest,
        SignalJob,
        StopJob,
        SubmissionRequest,
        SubmitJob,
    }
)
"""Message types sent from the ``seamark`` command to the coordinator."""
_ASKED_OF_LIGHTHOUSE = frozenset[type[Message]]({ForgetNode, InjectFailure, SnapshotRequest, StatusRequest})
"""Message types sent from the ``seamark`` command to the lighthouse."""

MAY_SEND: dict[Receiver, dict[Role, frozenset[type[Message]]]] = {
    "lighthouse": {
        "daemon": frozenset({JobEnded, MemberLost, NodeLost, Roster, SnapshotRequest, StoreLost}),
        "node": _OF_A_NODE | {NodesProbed, StatusRequest},
        "operator": _ASKED_OF_LIGHTHOUSE,
        # Each rank under fork_and_monitor has its own agent, which also sends the coordinator's messages.
        "client": _OF_A_NODE | _OF_REPLICAS | {AbortJob, Roster},
        "guest": _OF_A_NODE | _OF_REPLICAS | _ASKED_OF_LIGHTHOUSE | {NodesProbed},
    },
    "coordinator": {
        "node": _TO_COORDINATOR | _QUESTIONS,
        "operator": _OF_A_PERSON,
        "guest": _TO_COORDINATOR | _OF_A_PERSON,
    },
    "agent": {"worker": _TO_GROUPS | _OF_SHARDS | _TO_OWN_AGENT},
    "manager": {"client": frozenset({CommitVote, RankJoin, StateAddressRequest})},
}
"""By receiver and role, the messages that may be sent."""
_NOTHING = frozenset[type[Message]]()


class Refusal(NamedTuple):
    """Why a message is refused: the code under which it is counted, and a readable explanation.

    ``job``: the sender has no part in this job, and need not repeat the message.
    """

    reason: Literal["not_allowed", "other_node", "revoked_key"]
    sentence: str
    job: str = ""


def refusal(receiver: Receiver, role: Role, name: str, message: Message) -> Refusal | None:
    """Why this sender may not send this message; None if it may.

    Args:
        receiver: the daemon or manager that has received the message.
        role: the role of the sender's key; ``worker`` or ``guest`` without a key.
        name: the name of the key, which for a node or guest is the node's name.
        message: the message.
    """
    kind = type(message).__name__
    if type(message) not in MAY_SEND[receiver].get(role, _NOTHING):
        return Refusal("not_allowed", f"{_described(role, name)} may not send {kind} to {_named(receiver)}")
    if role == "node" and isinstance(message, FollowJob) and message.found is not None:
        return Refusal("not_allowed", f"{_described(role, name)} may not report the checkpoints of earlier jobs")
    if role in ("node", "guest") and not isinstance(message, NodeEventsRequest):
        claimed = getattr(message, "node", name)
        # An agent that restarts its TCPStore names no node: the store stays there.
        if claimed != name and not (isinstance(message, StoreLost) and not claimed):
            whose = f"the key of node {name}" if role == "node" else name
            return Refusal("other_node", f"{whose} may not speak for node {claimed} ({kind})")
    if role == "client":
        return _beyond_a_client(name, kind, message)
    return None


def _described(role: Role, name: str) -> str:
    if role == "guest":
        return f"{name}, a guest of this cluster,"
    return f"the key {name} has the role {role}, which" if name else f"a {role}"


def _named(receiver: Receiver) -> str:
    return f"an {receiver}" if receiver == "agent" else f"a {receiver}"


def _beyond_a_client(name: str, kind: str, message: Message) -> Refusal | None:
    """Refuses messages about nodes and jobs of the cluster; a client's own nodes are named ``JOB/RANK``."""
    job = getattr(message, "job", "")
    claimed = [slot.node for slot in message.slots] if isinstance(message, Roster) else [getattr(message, "node", "")]
    for node in claimed:
        if node and not (node.startswith(f"{job}/") if job else "/" in node):
            return Refusal("other_node", f"the key {name} has the role client, which may not speak for node {node}")
    if isinstance(message, Roster) and message.submission:
        return Refusal(
            "not_allowed", f"the key {name} has the role client, which may not send {kind} for a job of the cluster"
        )
    return None
