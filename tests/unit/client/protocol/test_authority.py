"""Which role may send which message to each receiver, and for which node a key may speak."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._protocol.authority import MAY_SEND, Receiver, Role, refusal
from seamark._protocol.messages import (
    TYPES,
    AbortJob,
    Beat,
    Cause,
    DrainNode,
    Join,
    MemberLost,
    Message,
    NodeHello,
    RankJoin,
    Roster,
    Slot,
    StopJob,
    StoreAddress,
    StoreLost,
)
from support.job_specs import job_spec

ROLES: tuple[Role, ...] = ("daemon", "node", "operator", "client", "worker", "guest")
RECEIVERS: tuple[Receiver, ...] = ("lighthouse", "coordinator", "agent", "manager")
NO_RECEIVER_ACCEPTS = ""
EXPECTED = {
    "NodeHello": "lighthouse: node client guest; coordinator: node guest",
    "Welcome": NO_RECEIVER_ACCEPTS,
    "Refused": NO_RECEIVER_ACCEPTS,
    "Beat": "lighthouse: node client guest; coordinator: node guest",
    "BeatAnswer": NO_RECEIVER_ACCEPTS,
    "Acknowledged": "coordinator: node guest",
    "WorkerHello": "agent: worker",
    "RankLaunched": "agent: worker",
    "DrainNode": "coordinator: operator guest",
    "ForgetNode": "lighthouse: operator guest; coordinator: operator guest",
    "NodeLeft": "coordinator: node guest",
    "NodeLost": "lighthouse: daemon",
    "Roster": "lighthouse: daemon client; coordinator: node guest",
    "MemberStalled": "lighthouse: node client guest",
    "MemberStarted": "lighthouse: node client guest",
    "MemberLost": "lighthouse: daemon node client guest",
    "MemberFaulted": "lighthouse: node client guest; agent: worker",
    "StoreLost": "lighthouse: daemon node client guest",
    "MemberStuck": "agent: worker",
    "LastQuorum": "lighthouse: node client guest",
    "JobEnded": "lighthouse: daemon",
    "Join": "lighthouse: node client guest; agent: worker",
    "QuorumAnswer": NO_RECEIVER_ACCEPTS,
    "QuorumReset": NO_RECEIVER_ACCEPTS,
    "Complete": "lighthouse: node client guest; agent: worker",
    "Completed": NO_RECEIVER_ACCEPTS,
    "AbortJob": "lighthouse: client; coordinator: node guest; agent: worker",
    "JobAborted": NO_RECEIVER_ACCEPTS,
    "SharedState": "coordinator: node guest; agent: worker",
    "RankReport": "coordinator: node guest; agent: worker",
    "FailureEvent": NO_RECEIVER_ACCEPTS,
    "QuorumEvent": NO_RECEIVER_ACCEPTS,
    "CompletedEvent": NO_RECEIVER_ACCEPTS,
    "EventBeat": NO_RECEIVER_ACCEPTS,
    "SnapshotRequest": "lighthouse: daemon node operator client guest; agent: worker",
    "Snapshot": NO_RECEIVER_ACCEPTS,
    "RecoveredEvent": NO_RECEIVER_ACCEPTS,
    "ReplicaQuorumEvent": NO_RECEIVER_ACCEPTS,
    "SubmitJob": "coordinator: operator guest",
    "SubmissionRequest": "coordinator: operator guest",
    "Submission": NO_RECEIVER_ACCEPTS,
    "FollowJob": "coordinator: node operator guest",
    "JobStatus": NO_RECEIVER_ACCEPTS,
    "StopJob": "coordinator: operator guest",
    "IncidentsRequest": "coordinator: node operator guest",
    "Incidents": NO_RECEIVER_ACCEPTS,
    "NodeEventsRequest": "coordinator: node operator guest",
    "NodeEvents": NO_RECEIVER_ACCEPTS,
    "PaceRequest": "coordinator: node operator guest",
    "Pace": NO_RECEIVER_ACCEPTS,
    "ReportRequest": "coordinator: node operator guest",
    "Report": NO_RECEIVER_ACCEPTS,
    "StatusRequest": "lighthouse: node operator guest; coordinator: node operator guest",
    "CoordinatorStatus": NO_RECEIVER_ACCEPTS,
    "LighthouseStatus": NO_RECEIVER_ACCEPTS,
    "SignalJob": "coordinator: operator guest",
    "PrepareJob": NO_RECEIVER_ACCEPTS,
    "StoreReady": "coordinator: node guest",
    "PrepareFailed": "coordinator: node guest",
    "WorkerStarted": "coordinator: node guest",
    "WorkerExited": "coordinator: node guest",
    "WorkerRegistered": "coordinator: node guest",
    "JobCode": "coordinator: node guest",
    "KeepWarm": NO_RECEIVER_ACCEPTS,
    "WarmOrder": NO_RECEIVER_ACCEPTS,
    "WarmReport": "coordinator: node guest",
    "JobImports": "coordinator: node guest",
    "JobProgress": "coordinator: node guest",
    "Timeline": "coordinator: node guest; agent: worker",
    "StopWorkers": NO_RECEIVER_ACCEPTS,
    "WorkersStopped": "coordinator: node guest",
    "ReplicaBeat": "lighthouse: client guest",
    "ReplicaJoin": "lighthouse: client guest",
    "ReplicaQuorum": NO_RECEIVER_ACCEPTS,
    "ReplicaWithdraw": "lighthouse: client guest",
    "ReplicaLeave": "lighthouse: client guest",
    "InjectFailure": "lighthouse: operator guest",
    "RankJoin": "manager: client",
    "RankQuorum": NO_RECEIVER_ACCEPTS,
    "CommitVote": "manager: client",
    "CommitDecision": NO_RECEIVER_ACCEPTS,
    "StateAddressRequest": "manager: client",
    "StateAddress": NO_RECEIVER_ACCEPTS,
    "JobSignalled": "coordinator: node guest",
    "OpenShards": "coordinator: node guest; agent: worker",
    "LeaseShard": "coordinator: node guest; agent: worker",
    "CompleteShard": "coordinator: node guest; agent: worker",
    "CheckpointShard": "coordinator: node guest; agent: worker",
    "FailShard": "coordinator: node guest; agent: worker",
    "ReleaseShard": "coordinator: node guest; agent: worker",
    "ReportFailure": "coordinator: node guest; agent: worker",
    "ShardAnswer": NO_RECEIVER_ACCEPTS,
    "ShardsRequest": "coordinator: node operator guest; agent: worker",
    "ShardsPage": NO_RECEIVER_ACCEPTS,
    "DecisionsRequest": "coordinator: node operator guest",
    "Decisions": NO_RECEIVER_ACCEPTS,
    "DatasetsRequest": "coordinator: operator guest",
    "Datasets": NO_RECEIVER_ACCEPTS,
    "NodeRefusals": "coordinator: node guest",
    "ProbeNodes": NO_RECEIVER_ACCEPTS,
    "NodesProbed": "lighthouse: node guest; coordinator: node guest",
    "ListLogs": "coordinator: node operator guest",
    "LogList": "coordinator: node guest",
    "ReadLog": "coordinator: node operator guest",
    "LogPiece": "coordinator: node guest",
}
"""Each message, and which roles may send it to which receiver."""


def test_the_table_of_expected_permissions_lists_every_message() -> None:
    assert {kind.__name__ for kind in TYPES.values()} == set(EXPECTED)


@pytest.mark.parametrize("kind", TYPES.values(), ids=lambda kind: str(kind.__name__))
def test_each_role_may_send_each_message_only_where_the_table_says_so(kind: type[Message]) -> None:
    allowed = set()
    for entry in filter(None, EXPECTED[kind.__name__].split("; ")):
        receiver, _, roles = entry.partition(": ")
        allowed |= {(receiver, role) for role in roles.split()}
    assert allowed == {
        (receiver, role) for receiver in RECEIVERS for role in ROLES if kind in MAY_SEND[receiver].get(role, ())
    }


def test_a_client_and_a_daemon_may_send_nothing_to_a_coordinator() -> None:
    assert MAY_SEND["coordinator"].keys() == {"node", "operator", "guest"}


SPEC = job_spec("j")


def roster(submission: str) -> Roster:
    store = StoreAddress()
    return Roster(1, "j", 0, "replace", 1, [], store, "", 0, -1, 30.0, 120.0, 0, SPEC, submission=submission)


def lost(node: str) -> MemberLost:
    return MemberLost(1, "j", 0, "j/0", "inc", Cause("exit"), 0.0, 0.0, "agent", node=node)


def store_lost(node: str) -> StoreLost:
    return StoreLost(1, "j", 0, StoreAddress(), 0.0, node)


JOIN = Join("j", "ranks", 0, "j/0", "inc", 1, -1, 0, 0, [])


def client_roster(node: str) -> Roster:
    return replace(roster(""), slots=[Slot("j/0", 0, 0, node, 0)])


@pytest.mark.parametrize(
    ("receiver", "role", "name", "message", "reason"),
    [
        ("coordinator", "node", "a", NodeHello("a", "i", "tcp://h:1", 1), None),
        ("coordinator", "node", "a", NodeHello("b", "i", "tcp://h:1", 1), "other_node"),
        ("lighthouse", "node", "a", Beat("a", "i", 1), None),
        ("lighthouse", "node", "a", Beat("b", "i", 1), "other_node"),
        ("lighthouse", "node", "a", lost("a"), None),
        ("lighthouse", "node", "a", lost("b"), "other_node"),
        ("lighthouse", "node", "a", lost(""), "other_node"),
        ("lighthouse", "node", "a", store_lost(""), None),
        ("lighthouse", "node", "a", store_lost("b"), "other_node"),
        ("lighthouse", "node", "a", JOIN, None),
        ("coordinator", "node", "a", JOIN, "not_allowed"),
        ("coordinator", "node", "a", StopJob(1, "j", "x"), "not_allowed"),
        ("coordinator", "node", "a", DrainNode(1, "a", "x"), "not_allowed"),
        ("lighthouse", "node", "a", roster("s"), "not_allowed"),
        ("lighthouse", "daemon", "daemon", roster("s"), None),
        ("lighthouse", "daemon", "daemon", store_lost("b"), None),
        ("coordinator", "daemon", "daemon", StopJob(1, "j", "x"), "not_allowed"),
        ("coordinator", "operator", "alice", DrainNode(1, "a", "x"), None),
        ("coordinator", "operator", "alice", Beat("a", "i", 1), "not_allowed"),
        ("lighthouse", "client", "client", Beat("j/0", "i", 1), None),
        ("lighthouse", "client", "client", Beat("a", "i", 1), "other_node"),
        ("coordinator", "client", "client", Beat("j/0", "i", 1), "not_allowed"),
        ("coordinator", "client", "client", NodeHello("j/0", "i", "tcp://h:1", 1), "not_allowed"),
        ("coordinator", "client", "client", AbortJob("j", "j/0", "i", "x"), "not_allowed"),
        ("lighthouse", "client", "client", lost("j/0"), None),
        ("lighthouse", "client", "client", lost("other/0"), "other_node"),
        ("lighthouse", "client", "client", client_roster("j/0"), None),
        ("lighthouse", "client", "client", client_roster("a"), "other_node"),
        ("lighthouse", "client", "client", roster("s"), "not_allowed"),
        ("manager", "client", "client", RankJoin(1, 0, 0, "", False, 0, 0, 0, -1.0, 1.0), None),
        ("lighthouse", "client", "client", RankJoin(1, 0, 0, "", False, 0, 0, 0, -1.0, 1.0), "not_allowed"),
        ("manager", "node", "a", RankJoin(1, 0, 0, "", False, 0, 0, 0, -1.0, 1.0), "not_allowed"),
        ("coordinator", "guest", "user-1", NodeHello("user-1", "i", "tcp://h:1", 1), None),
        ("coordinator", "guest", "user-1", NodeHello("a", "i", "tcp://h:1", 1), "other_node"),
        ("coordinator", "guest", "user-1", StopJob(1, "j", "x"), None),
        ("coordinator", "guest", "user-1", DrainNode(1, "user-1", "x"), None),
        ("coordinator", "guest", "user-1", DrainNode(1, "a", "x"), "other_node"),
        ("lighthouse", "guest", "user-1", lost("a"), "other_node"),
        ("lighthouse", "guest", "user-1", roster(""), "not_allowed"),
        ("agent", "worker", "", JOIN, None),
        ("agent", "worker", "", StopJob(1, "j", "x"), "not_allowed"),
        ("agent", "worker", "", Beat("a", "i", 1), "not_allowed"),
    ],
)
def test_a_message_is_refused_if_the_role_or_node_of_its_key_does_not_allow_it(
    receiver: Receiver, role: Role, name: str, message: Message, reason: str | None
) -> None:
    refused = refusal(receiver, role, name, message)
    assert (refused.reason if refused else None) == reason
    if refused is not None:
        assert type(message).__name__ in refused.sentence or "may not speak for node" in refused.sentence
        assert name in refused.sentence
