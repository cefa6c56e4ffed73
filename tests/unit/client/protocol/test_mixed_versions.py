"""Mixed releases: an unknown value loses one message at most, and no release is sent what it would refuse."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from typing import Any

import msgpack
import msgspec
import pytest
import zmq

from programs.message_shapes import shapes
from seamark._protocol.codec import ProtocolError, Reason, decode, encode
from seamark._protocol.legacy import takes_new_fields
from seamark._protocol.messages import (
    VERSION,
    BeatAnswer,
    Cause,
    CoordinatorStatus,
    Decisions,
    MemberFaulted,
    Message,
    NodeStatus,
    Refused,
    ShardDecision,
    StatusRequest,
    StopJob,
    Welcome,
)
from seamark._protocol.sockets import make_socket
from seamarkd.common.json_records import with_all_fields
from seamarkd.runtime.channel import Channel
from support.checkout import PROGRAMS
from support.released import released_wheel

NEW = {
    *("SignalJob", "JobSignalled", "StopJob.grace", "NodeStatus.software", "MemberFaulted.holds"),
    *("LeaseShard.exact", "CompleteShard.exact", "CheckpointShard.samples", "ShardLease.samples"),
    *("ShardLease.left_out", "FailShard.start", "FailShard.stop"),
    *("ReportFailure.start", "ReportFailure.stop", "LeftOut"),
    *("JobProgress.checkpointed_ago", "JobProgress.saving", "JobProgress.committed"),
    *("JobProgress.reached", "Reached"),
    *("JobProgress.times", "PaceRequest", "Pace", "Slowness", "StepTime", "CurvePoint", "Move"),
    *("JobProgress.snapshots", "JobProgress.between_loops", "SnapshotReport", "Protection", "KeptStep"),
    *("JobProgress.stalls", "Stall", "JobStatus.wait", "Wait", "Welcome.tell_stalls"),
    *("JobStatus.protection", "JobStatus.slowness", "JobStatus.still_for"),
    *("JobStatus.restarted_because", "JobStatus.is_command", "Stamps.step", "Stamps.pause"),
    *("Incident.ended_generation", "Incident.last_step", "Incident.last_step_date", "Incident.longest_pause"),
    *("FollowJob.found", "FoundStates", "SaveReport"),
    *("ReportRequest", "Report", "JobTime", "FaultCost"),
    *("CoordinatorStatus.heads", "HeadStatus"),
    *("SubmitJob.resume", "SubmitJob.books", "SubmitJob.host", "OpenShards.inputs"),
    *("CoordinatorStatus.users", "CoordinatorStatus.absent_nodes", "ForgetNode"),
    *("CoordinatorStatus.heads", "HeadStatus", "SubmitJob.submitter"),
    *("Incidents.dates", "LighthouseStatus.clock", "CoordinatorStatus.details", "JobDetails", "SlotHolder"),
    *("NodeStatus.state", "NodeStatus.reason", "NodeStatus.since", "NodeStatus.faults"),
    *("Stamps.state_agreed", "Stamps.state_ready", "Stamps.repeated_steps"),
    *("Timeline.whereabouts", "Whereabouts", "Joined"),
    *("ShardLease.resumed_from", "LeaseShard.most", "CompleteShard.most", "CompleteShard.others", "CompletedShard"),
    *("ShardAnswer.further", "ShardAnswer.heard", "ShardAnswer.ended"),
    *("Welcome.tell_jobs", "NodeHello.told_jobs", "Roster.present"),
    *(
        "NodeLost",
        "Roster.started_placement",
        "JobProgress.stepped_ago",
        "Incident.standstill",
        "WorkersStopped.unknown",
    ),
    *("JobStatus.checks", "JobStatus.recovered", "Incidents.checks", "CheckSummary", "ResumeCheck"),
    *("JobStatus.activity", "JobStatus.saving", "JobStatus.outcomes", "JobStatus.end_code", "JobStatus.end_options"),
    *("JobStatus.last_lines", "SavingStep", "Incident.outcome", "StopJob.code"),
    *("ProbeNodes", "NodesProbed", "PrepareFailed.unexpected"),
    *("ListLogs", "LogList", "RankLog", "ReadLog", "LogPiece"),
    *("ShardDecision.unix",),
    *("Snapshot.replica_quorums", "Snapshot.repeats", "Snapshot.times", "EventRun", "EventTime"),
    *("Beat.problems", "NodeStatus.problems", "NodeStatus.host"),
    *("NodeHello.gpus", "NodeGpus", "Roster.gpus"),
    *("NodeHello.takes_own_slots", "Roster.world_size", "Roster.node_count"),
    "CoordinatorStatus.incarnation",
    *("StopJob.master_leaves", "JobStatus.awaits_master", "JobStatus.inherited", "SubmitJob.history", "RunHistory"),
    "BeatAnswer.waiting",
    *("CoordinatorStatus.gpus", "GpuUse", "NodeStatus.gpus", "NodeStatus.free_gpus"),
    *("SharedState.notice",),  # if 0.1.0 drops it, the rank's log still has the warning
    *("JobStatus.notes", "JobStatus.unsaved", "JobStatus.saved", "SaveReport", "TrainingReport", "OutageReport"),
    *("JobProgress.tracked", "JobStatus.tracked", "StopWorkers.hangs", "Timeline.plain_loop", "Stamps.state_source"),
    *("NodeStatus.quarantine", "NodeEventsRequest", "NodeEvents", "NodeEvent"),
    *("StopWorkers.succeeded", "StopWorkers.no_save", "StopJob.preempted", "StopJob.no_save"),
    *("StopWorkers.interrupt", "StopWorkers.kill", "StopJob.interrupt", "StopJob.kill"),
    *("Welcome.tell_code", "JobCode", "CodeAccepted"),
    *("Welcome.tell_warm", "KeepWarm", "WarmReport", "WarmOrder", "JobImports", "Acknowledged.note"),
    *("SharedState.hardware_fault", "DrillReport", "ErrorReport"),
    *("ResumeVerdict", "LossReport", "StepLoss"),
    *("RankReport", "HardwareReport", "Welcome.takes_reports", "Cause.code", "Cause.is_own"),
    *("Note", "NoteSender", "JobStatus.coded_notes", "AbortJob.code", "AbortJob.options"),
}
"""Messages and fields that release 0.1.0 refuses. Whoever sends one asks ``takes_new_fields`` first, or knows otherwise
that the receiver is newer."""

GONE = {"Welcome.ticket", "BeatAnswer.ticket", "BeatAnswer.datagrams"}
"""Fields of release 0.1.0 that no later one sends or reads."""


@pytest.fixture(scope="module")
def first() -> dict[str, dict[str, Any]]:
    """The messages of release 0.1.0."""
    program = PROGRAMS / "message_shapes.py"
    env = {**os.environ, "PYTHONPATH": str(released_wheel("0.1.0"))}
    done = subprocess.run([sys.executable, str(program)], env=env, capture_output=True, text=True, check=True)
    return dict(json.loads(done.stdout))


def test_a_message_of_the_first_release_is_the_same_today(first: dict[str, dict[str, Any]]) -> None:
    """A field that is left out has its default on both sides, so that no default may change either."""
    today = json.loads(json.dumps(shapes()))
    for name, shape in first.items():
        assert today[name]["number"] == shape["number"], name
        gone = {field: shape["fields"].pop(field) for field in [*shape["fields"]] if f"{name}.{field}" in GONE}
        assert all(len(dropped) == 2 for dropped in gone.values()), "release 0.1.0 needs a field without a default"
        assert shape["fields"].items() <= today[name]["fields"].items(), name


def test_fields_added_since_the_first_release_are_optional_and_listed(first: dict[str, dict[str, Any]]) -> None:
    today = shapes()
    fields = {
        f"{name}.{field}": shape
        for name in first
        for field, shape in today[name]["fields"].items()
        if field not in first[name]["fields"]
    }
    assert all(len(shape) == 2 for shape in fields.values()), "a new field needs a default"
    assert (today.keys() - first.keys()) | fields.keys() == NEW


def test_a_field_that_was_left_at_its_default_is_not_sent() -> None:
    assert msgpack.unpackb(encode(BeatAnswer(1, 2, True))[1]) == {"epoch": 1, "sequence": 2, "known": True}
    assert msgpack.unpackb(encode(Welcome(1, 0.5))[1]) == {"epoch": 1, "beat_interval": 0.5}
    assert msgpack.unpackb(encode(StopJob(1, "job", "enough"))[1]) == {"request": 1, "job": "job", "reason": "enough"}
    assert msgpack.unpackb(encode(StopJob(1, "job", "enough", 28.0))[1])["grace"] == 28.0
    status = CoordinatorStatus(1, 1, "", 1, 0.0, "", [NodeStatus("n", 8, 2)], [], {})
    assert msgpack.unpackb(encode(status)[1])["nodes"] == [{"node": "n", "slots": 8, "used": 2}]


def test_a_status_command_of_the_first_release_sees_a_lost_node_among_the_others() -> None:
    lost = NodeStatus("a", 8, 0, state="lost", reason="why", since=5.0, faults=1)
    left = NodeStatus("b", 8, 0, state="left", reason="why", since=5.0)
    here = NodeStatus("n", 8, 2, software="seamark", state="up", since=5.0, faults=2)
    status = CoordinatorStatus(1, 1, "", 1, 0.0, "", [here], [], {}, users={"j": "u"}, absent_nodes=[lost, left])
    body = msgpack.unpackb(encode(status.for_first_release())[1])
    assert body["nodes"] == [{"node": "a", "slots": 8, "used": 0}, {"node": "n", "slots": 8, "used": 2}]
    assert not body.keys() & {"users", "absent_nodes"}


def test_seamark_why_of_the_first_release_reads_decisions_without_dates() -> None:
    decision = ShardDecision(1, "d", 0, 1, "j/0", "n", -1, 5.0, "oom", "e", 1.0, "Retry", "because", unix=1.8e9)
    (read,) = msgpack.unpackb(encode(Decisions(1, "j", 6.0, [decision]).for_first_release())[1])["decisions"]
    assert "unix" not in read
    assert read["at"] == 5.0


def test_json_output_includes_fields_that_have_their_default() -> None:
    status = with_all_fields(CoordinatorStatus(1, 1, "", 1, 0.0, "", [NodeStatus("n", 8, 2)], [], {}))
    assert set(status) == set(CoordinatorStatus.__struct_fields__)
    assert set(status["nodes"][0]) == set(NodeStatus.__struct_fields__)


def packed(message: Message, **more: Any) -> list[bytes]:
    """A message with further fields, as a newer release may send it."""
    header, _ = encode(message)
    return [header, msgpack.packb(msgspec.to_builtins(message) | more)]


FAULTED = MemberFaulted("job", "job/0", "i", 3, Cause("exception", text="why"), 1.0)


@pytest.mark.parametrize("more", [1, "text", b"\xff", None, [{"a": 1}], "x" * 100_000, b"\xff" * 100_000])
def test_an_unknown_field_is_ignored_in_a_message_and_inside_it(more: object) -> None:
    assert decode(packed(FAULTED, later=more)) == FAULTED
    cause = {"kind": "exception", "text": "why", "later": more}
    assert decode(packed(FAULTED, cause=cause)) == FAULTED


def unknown_type(**fields: Any) -> list[bytes]:
    return [b"SM" + bytes((VERSION, 250)), msgpack.packb(fields)]


def test_a_message_with_an_unknown_enum_value_is_refused() -> None:
    with pytest.raises(ProtocolError, match="Invalid enum value 'later'") as caught:
        decode(packed(FAULTED, cause={"kind": "later"}))
    assert (caught.value.reason, caught.value.request) == (Reason.FIELDS, 0)


@pytest.mark.parametrize(
    ("frames", "reason", "request_number"),
    [
        (unknown_type(request=7, job="job"), Reason.UNKNOWN_TYPE, 7),
        (packed(StopJob(8, "job", "why"), reason=1), Reason.FIELDS, 8),
        (unknown_type(job="job"), Reason.UNKNOWN_TYPE, 0),
        (unknown_type(request="seven"), Reason.UNKNOWN_TYPE, 0),
    ],
)
def test_a_request_that_cannot_be_read_is_refused_and_the_next_is_answered(
    frames: list[bytes], reason: Reason, request_number: int
) -> None:
    answers, dropped = asyncio.run(asked(frames, encode(StatusRequest(9))))
    *refused, last = answers
    assert last == Refused(9, "BAD_REQUEST", "heard")
    assert dropped == {reason: 1}
    # What is no request has no answer that its sender could wait for.
    assert [(refusal.request, refusal.code) for refusal in refused] == (
        [(request_number, "BAD_REQUEST")] if request_number else []
    )


async def asked(*messages: list[bytes], release: bool = True) -> tuple[list[Any], dict[str, int]]:
    """The answers of a daemon that says "heard" to what it can read, with its peer's release; and what it dropped."""
    with zmq.Context() as context:
        router = make_socket(context, zmq.ROUTER)
        address = f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}"

        def heard(route: bytes, message: Message) -> None:
            known = "" if takes_new_fields(channel.sender_release) else " of 0.1.0"
            channel.send(Refused(getattr(message, "request", 0), "BAD_REQUEST", f"heard{known}"), route)

        channel = Channel(router, heard)
        peer = make_socket(context, zmq.DEALER) if release else context.socket(zmq.DEALER)
        answers: list[Any] = []
        try:
            peer.connect(address)
            for frames in messages:
                peer.send_multipart(frames)
            async with asyncio.timeout(20.0):
                while not (answers and answers[-1].reason.startswith("heard")):
                    while not peer.poll(0):
                        await asyncio.sleep(0.001)
                    answers.append(decode(peer.recv_multipart()))
            return answers, dict(channel.dropped)
        finally:
            channel.close()
            peer.close(0)


def test_a_daemon_knows_the_release_of_its_client() -> None:
    for release, sentence in ((True, "heard"), (False, "heard of 0.1.0")):
        answers, _ = asyncio.run(asked(encode(StatusRequest(1)), release=release))
        assert [answer.reason for answer in answers] == [sentence]
