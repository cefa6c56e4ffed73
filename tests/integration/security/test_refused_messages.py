"""Each key, and who has none, sends each daemon all that it may not send, while a job runs on undisturbed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import zmq
from msgspec import convert, inspect
from msgspec.structs import fields

from seamark._protocol.codec import decode, encode
from seamark._protocol.keys import Key, own
from seamark._protocol.messages import (
    TYPES,
    BeatAnswer,
    JobStatus,
    Message,
    Refused,
    Snapshot,
    SnapshotRequest,
    StatusRequest,
)
from seamark._protocol.messages import Beat as NodeBeat
from seamark._protocol.sockets import make_socket, new_pair
from support.keyed_peers import Peer, counts, not_allowed
from support.standalone import EVERY, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

SECRET = "an environment's secret 7f3a"
DAEMONS = ("lighthouse", "coordinator")
OF_REPLICA_GROUPS = {"ReplicaBeat", "ReplicaJoin", "ReplicaLeave", "ReplicaWithdraw"}
QUESTIONS = {
    *("DecisionsRequest", "FollowJob", "IncidentsRequest", "StatusRequest", "ReportRequest", "ListLogs", "ReadLog"),
    *("NodeEventsRequest", "PaceRequest"),
}
ALLOWED = {
    ("client", "lighthouse"): OF_REPLICA_GROUPS | {"SnapshotRequest"},
    ("client", "coordinator"): set(),
    ("node", "lighthouse"): {"NodeHello", "Beat", "SnapshotRequest", "StatusRequest", "NodesProbed"},
    ("node", "coordinator"): QUESTIONS
    | {"NodeHello", "Beat", "NodeRefusals", "WarmReport", "Acknowledged"}
    # Answers. Without a question they change nothing.
    | {"NodesProbed", "LogList", "LogPiece"},
}
"""What a client, and a node that has no part in the job, may send although they name that job."""
OF_A_WORKER = {
    "AbortJob",
    "CheckpointShard",
    "Complete",
    "CompleteShard",
    "FailShard",
    "Join",
    "LeaseShard",
    "MemberFaulted",
    "MemberStuck",
    "OpenShards",
    "ReleaseShard",
    "ReportFailure",
    "SharedState",
    "ShardsRequest",
    "SnapshotRequest",
    "Timeline",
    "WorkerHello",
    "RankLaunched",
    "RankReport",
}


def example(kind: type[Any], known: dict[str, Any]) -> Any:
    """A message of this type that names what is ``known``, and else has the least values that its fields allow."""
    values = {
        field.encode_name: known[field.name] if field.name in known else _least(inspect.type_info(field.type), known)
        for field in fields(kind)
        if field.required or field.name in known
    }
    return convert(values, kind)


def examples(known: dict[str, Any]) -> dict[type[Message], Message]:
    """One of each type."""
    return {kind: example(kind, known) for kind in TYPES.values()}


def _least(kind: inspect.Type, known: dict[str, Any]) -> Any:
    match kind:
        case inspect.Metadata():
            return _least(kind.type, known)
        case inspect.StrType():
            return "x"
        case inspect.IntType():
            return max(kind.ge or 0, 0)
        case inspect.FloatType():
            return 0.0
        case inspect.BoolType():
            return False
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.ListType():
            return [_least(kind.item_type, known)] if kind.min_length else []
        case inspect.DictType():
            return {}
        case inspect.StructType():
            return example(kind.cls, known)
        case inspect.UnionType():
            return _least(kind.types[0], known)
    raise AssertionError(f"no example of {kind}")


class Witness(Peer):
    """A peer that keeps all that it is told."""

    heard_so_far = b""

    def refused(self, daemon: str, message: Message) -> str:
        """The sentence with which this message is refused."""
        self.tell(daemon, message)
        socket = self.sockets[daemon]
        while socket.poll(20_000):
            frames = socket.recv_multipart()
            self.heard_so_far += b"".join(frames)
            answer = decode(frames)
            if isinstance(answer, JobStatus) and not answer.request:
                continue  # the news of a job that this key has asked to follow
            if isinstance(answer, Refused) and answer.code == "NOT_ALLOWED":
                return answer.reason
            raise AssertionError(f"{daemon} answered {message} with {answer}")
        raise AssertionError(f"{daemon} did not refuse {message}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Suite]:
    with suite(tmp_path / "s", keys=True) as made:
        made.command("keys", "add", "spare")
        made.wait_healthy()
        yield made


def standing(cluster: Suite) -> dict[str, Any]:
    """What may not change: nodes, jobs, ranks, groups."""
    status = cluster.status()
    coordinator, lighthouse = status["coordinator"], status["lighthouse"]
    jobs = ("job", "state", "generation", "iteration", "restarts", "process_restarts", "pids", "incidents", "notice")
    return {
        "nodes": [[node[name] for name in ("node", "slots", "used", "draining")] for node in coordinator["nodes"]],
        "jobs": [{name: job.get(name) for name in jobs} for job in coordinator["jobs"]],
        "heard": sorted(node["node"] for node in lighthouse["nodes"]),
        "groups": [[group["job"], group["group"], group["quorum_id"]] for group in lighthouse["groups"]],
    }


def total(cluster: Suite, daemon: str, *reasons: str) -> int:
    refused = counts(cluster)[daemon]
    return sum(refused.get(reason, 0) for reason in reasons)


def test_what_a_key_may_not_send_is_refused_and_counted_and_changes_nothing(cluster: Suite, tmp_path: Path) -> None:
    until = tmp_path / "until"
    arguments = ("--steps", "1000000", "--until", str(until), "--every", str(EVERY), "--pause", "0.2")
    options = ("--nnodes", "2", "--nproc-per-node", "2", "--env", f"TOKEN=={SECRET}")
    run = cluster.run(tmp_path, *options, name="beside", arguments=arguments)
    with ExitStack() as ending:
        ending.callback(run.close)
        for rank in range(4):
            run.wait_step(rank, 5, 0)
        wait_for("rank 0 to be known", lambda: standing(cluster)["jobs"][0]["iteration"] == 0)
        before = standing(cluster)
        named = known(cluster)
        of_host, of_spare = examples(named), examples(named | {"node": "spare"})

        for key, role in ((own(cluster.keys, "client"), "client"), (own(cluster.keys, "node", "spare"), "node")):
            with Witness(cluster, key) as peer:
                for daemon in DAEMONS:
                    refused = total(cluster, daemon, "not_allowed", "other_node")
                    tried = [one for one in TYPES.values() if one.__name__ not in ALLOWED[role, daemon]]
                    for kind in tried:
                        assert peer.refused(daemon, of_host[kind])
                        if role == "node":
                            assert peer.refused(daemon, of_spare[kind])
                    expected = refused + len(tried) * (2 if role == "node" else 1)
                    assert total(cluster, daemon, "not_allowed", "other_node") == expected
                if role == "node":
                    for kind in (one for one in TYPES.values() if one.__name__ in QUESTIONS):
                        assert not isinstance(peer.ask("coordinator", of_host[kind]), Refused)
                    for daemon in DAEMONS:
                        for kind in (one for one in TYPES.values() if one.__name__ in ("NodeHello", "Beat")):
                            assert "may not speak for node host" in peer.refused(daemon, of_host[kind])
                assert SECRET.encode() not in peer.heard_so_far
            run.check_alive()
        a_revoked_key(cluster, of_host)
        a_stranger(cluster, of_host)
        a_worker(cluster, of_host)

        assert standing(cluster) == before
        assert {rank: run.reports(rank)[-1]["iteration"] for rank in range(4)} == dict.fromkeys(range(4), 0)
        until.write_text(str(run.reports(0)[-1]["step"] + 5))
        assert run.finish() == 0, run.text() + run.logs()
        assert len(run.digests()) == 1


def known(cluster: Suite) -> dict[str, Any]:
    """The job's names, and what any key can learn of rank 0's process from the lighthouse."""
    with Peer(cluster, own(cluster.keys, "operator")) as peer:
        snapshot = peer.ask("lighthouse", SnapshotRequest(1, "beside"))
    assert isinstance(snapshot, Snapshot)
    (member,) = (one for one in snapshot.groups[0].members if one.member == "beside/0")
    return {
        "job": "beside",
        "name": "beside",
        "member": "beside/0",
        "incarnation": member.incarnation,
        "consumer": f"{member.incarnation}#data",
        "node": "host",
        "group": "ranks",
        "request": 1,
        "generation": 0,
    }


def a_revoked_key(cluster: Suite, messages: dict[type[Message], Message]) -> None:
    """An operator's, on connections that stand."""
    cluster.command("keys", "add", "former", "--role", "operator")
    with Witness(cluster, own(cluster.keys, "operator", "former")) as peer:
        for daemon in DAEMONS:
            assert not isinstance(peer.ask(daemon, StatusRequest(1)), Refused)
        cluster.command("keys", "revoke", "former")
        for daemon in DAEMONS:
            wait_for("it to be refused", lambda to=daemon: isinstance(peer.ask(to, StatusRequest(1)), Refused))  # type: ignore[misc]
            refused = total(cluster, daemon, "revoked_key")
            for kind in TYPES.values():
                assert "not allowed here any more" in peer.refused(daemon, messages[kind])
            # A connection that breaks and comes again is refused, too.
            assert total(cluster, daemon, "revoked_key") >= refused + len(TYPES)
        assert SECRET.encode() not in peer.heard_so_far


def a_stranger(cluster: Suite, messages: dict[type[Message], Message]) -> None:
    """With a key that is on no list, and in the clear."""
    daemon_key = own(cluster.keys, "operator").daemon
    before = counts(cluster)
    with ExitStack() as stack:
        stranger = stack.enter_context(Peer(cluster, Key("stranger", "operator", *new_pair(), daemon_key)))
        context: zmq.Context[Any] = stack.enter_context(zmq.Context())
        clear = {daemon: stack.enter_context(make_socket(context, zmq.DEALER)) for daemon in DAEMONS}
        for daemon in DAEMONS:
            clear[daemon].connect(cluster.env[f"SEAMARK_{daemon.upper()}_ADDRESS"])
            for kind in TYPES.values():
                for socket in (stranger.sockets[daemon], clear[daemon]):
                    # Without a connection a socket takes nothing more.
                    with suppress(zmq.Again):
                        socket.send_multipart(encode(messages[kind]), zmq.NOBLOCK)
        for daemon in DAEMONS:
            unknown = before[daemon].get("unknown_key", 0)
            wait_for("it to be refused", lambda to=daemon, old=unknown: total(cluster, to, "unknown_key") > old)  # type: ignore[misc]
        assert not stranger.heard()
        assert not any(socket.poll(0) for socket in clear.values())


def a_worker(cluster: Suite, messages: dict[type[Message], Message]) -> None:
    """At the door of its agent, which takes what workers send, and nothing else."""
    door = next(path for path in (cluster.home / "run").rglob("agent") if path.is_socket())
    refused = by_agents(cluster)
    tried = [kind for kind in TYPES.values() if kind.__name__ not in OF_A_WORKER]
    with ExitStack() as stack:
        context: zmq.Context[Any] = stack.enter_context(zmq.Context())
        socket = stack.enter_context(make_socket(context, zmq.DEALER, identity=os.urandom(8).hex().encode()))
        socket.connect(f"ipc://{door}")
        for kind in tried:
            socket.send_multipart(encode(messages[kind]))
            assert socket.poll(20_000), f"the agent did not refuse {kind}"
            assert "a worker may not send" in not_allowed(decode(socket.recv_multipart()))
    wait_for("the coordinator to hear of it", lambda: by_agents(cluster) == refused + len(tried))


def by_agents(cluster: Suite) -> int:
    """How many messages agents have refused."""
    return sum(total(cluster, node, "not_allowed") for node in ("host", "host-1"))


def test_a_node_s_key_is_heard_for_its_own_node(cluster: Suite) -> None:
    with Peer(cluster, own(cluster.keys, "node", "spare")) as peer:
        for daemon in DAEMONS:
            assert isinstance(peer.ask(daemon, NodeBeat("spare", "i", 1)), BeatAnswer)
