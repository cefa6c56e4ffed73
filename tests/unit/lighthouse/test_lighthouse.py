"""The lighthouse's handling of messages: which senders it knows, which must register, and what it refuses."""

from __future__ import annotations

import msgspec
import pytest

from seamark._protocol.messages import (
    RANKS,
    AbortJob,
    Acknowledged,
    Beat,
    BeatAnswer,
    Complete,
    Completed,
    ForgetNode,
    JobAborted,
    JobEnded,
    Join,
    LastQuorum,
    MemberFaulted,
    MemberLost,
    MemberStarted,
    Message,
    NodeHello,
    QuorumAnswer,
    Refused,
    Replica,
    ReplicaBeat,
    ReplicaJoin,
    ReplicaLeave,
    ReplicaQuorum,
    Roster,
    SnapshotRequest,
    StoreAddress,
    StoreLost,
    SubmitJob,
    Welcome,
)
from seamarkd.common.detectors import MISSED_HEARTBEATS
from seamarkd.common.effects import Publish, Send
from seamarkd.lighthouse.core import ENDED_KEPT, Lighthouse
from seamarkd.lighthouse.nodes import BEAT_INTERVAL
from seamarkd.lighthouse.replica_members import FORGET_AFTER
from seamarkd.lighthouse.suspicion import SLOWER_BEATS
from support.lighthouse_bench import KILLED, roster
from support.stored_records import record


def answers(effects: list[object]) -> list[object]:
    return [effect.message for effect in effects if isinstance(effect, Send)]


def test_a_beat_of_an_unknown_node_is_answered_with_register_again() -> None:
    lighthouse = Lighthouse(epoch=3)
    assert answers(lighthouse.handle(0.0, b"a", Beat("n", "i", 7))) == [BeatAnswer(3, 7, known=False)]
    (welcome,) = answers(lighthouse.handle(0.0, b"a", NodeHello("n", "i", "ipc:///x", 4)))
    assert isinstance(welcome, Welcome)
    said = [answers(lighthouse.handle(0.1, b"a", Beat("n", "i", number))) for number in range(8, 13)]
    assert said == [[], [], [BeatAnswer(3, 10, known=True)], [], []], "of five beats one is answered"
    assert answers(lighthouse.handle(0.1, b"a", Beat("n", "other", 13))) == [BeatAnswer(3, 13, known=False)]


def test_a_node_is_told_with_the_answer_to_a_beat_that_its_cluster_has_grown() -> None:
    lighthouse = Lighthouse(epoch=3)
    many, interval = SLOWER_BEATS[-1]
    for number in range(many):
        (welcome,) = answers(lighthouse.handle(0.0, b"a", NodeHello(f"n{number}", "i", "ipc:///x", 4)))
        assert welcome == Welcome(3, BEAT_INTERVAL if number < many - 1 else interval)
    said = [answers(lighthouse.handle(0.1, b"a", Beat("n0", "i", number))) for number in (8, 9, 10)]
    assert said == [[Welcome(3, interval)], [], [BeatAnswer(3, 10, known=True)]]


def with_nodes(*names: str, draining: tuple[str, ...] = ()) -> Lighthouse:
    """A lighthouse with these nodes, each on a host of its own."""
    lighthouse = Lighthouse(1)
    for name in names:
        why = "SIGTERM" if name in draining else ""
        lighthouse.handle(0.0, name.encode(), NodeHello(name, "i", f"tcp://{name}:1", 4, draining=why))
    return lighthouse


def test_nodes_that_drained_and_ended_are_not_missed_however_many_they_are() -> None:
    lighthouse = with_nodes("a", "b", "c", draining=("b", "c"))
    lighthouse.handle(1.0, b"a", Beat("a", "i", 1))
    assert lighthouse.tick(1.0) == []
    status = lighthouse.status(1.0, 1)
    assert ([node.node for node in status.nodes], status.sentence) == (["a"], "")


def test_a_draining_node_whose_ranks_still_live_is_watched_as_any_other() -> None:
    lighthouse = with_nodes("n0", "a", "b", draining=("n0",))
    lighthouse.handle(0.0, b"c", roster(0))
    lighthouse.handle(0.0, b"n0", MemberStarted(0, "job", 0, "job/0", "x", "n0"))
    for name in ("a", "b"):
        lighthouse.handle(0.4, name.encode(), Beat(name, "i", 1))
    lighthouse.tick(0.4)
    assert "n0" in lighthouse.nodes.nodes


def test_an_operator_can_remove_silent_nodes_but_not_a_live_one() -> None:
    lighthouse = with_nodes("a", "b", "c")
    lighthouse.handle(60.0, b"a", Beat("a", "i", 1))
    lighthouse.tick(60.0)
    assert "2 of 3 nodes are silent at once" in lighthouse.nodes.sentence
    (refused,) = answers(lighthouse.handle(60.0, b"o", ForgetNode(1, "a")))
    assert (refused.code, refused.reason) == ("BAD_REQUEST", "node a still sends heartbeats to the lighthouse")
    for name in ("b", "c", "unknown"):
        assert answers(lighthouse.handle(60.0, b"o", ForgetNode(2, name))) == [Acknowledged(2)]
    lighthouse.tick(60.0)
    status = lighthouse.status(60.0, 1)
    assert ([node.node for node in status.nodes], status.sentence) == (["a"], "")


def test_a_report_about_an_unknown_job_is_refused_so_that_it_is_repeated() -> None:
    report = MemberLost(5, "nope", 0, "nope/0", "i", KILLED, -1.0, 0.0, "canary")
    (refused,) = answers(Lighthouse(1).handle(0.0, b"a", report))
    assert isinstance(refused, Refused)
    assert (refused.code, refused.request) == ("UNKNOWN_JOB", 5)


def test_a_repeated_report_is_acknowledged_each_time() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"c", roster(0))
    report = MemberLost(5, "job", 0, "job/1", "x", KILLED, -1.0, 0.0, "canary")
    published, *acknowledged = lighthouse.handle(0.0, b"a", report)
    assert isinstance(published, Publish)
    assert answers(acknowledged) == [Acknowledged(5)]
    assert lighthouse.handle(0.0, b"a", report) == acknowledged


def test_a_loss_is_not_acknowledged_before_it_is_known_which_iteration_it_ends() -> None:
    lighthouse = Lighthouse(2)
    lighthouse.handle(0.0, b"c", msgspec.structs.replace(roster(0), running=True))
    report = MemberLost(5, "job", 0, "job/1", "x", KILLED, -1.0, 0.0, "canary")
    assert lighthouse.handle(0.0, b"a", report) == []
    last = LastQuorum(6, "job", 0, 1 << 32, 7, 7, [f"job/{rank}" for rank in range(4)], False, "n0")
    published, *acknowledged = lighthouse.handle(0.0, b"a", last)
    assert published.message.failure.iteration == 7
    assert answers(acknowledged) == [Acknowledged(6)]
    assert lighthouse.handle(0.0, b"a", report) == [Send(b"a", Acknowledged(5))]


def test_a_snapshot_has_the_sequence_number_and_completion_of_the_job() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"c", roster(0))
    (snapshot,) = answers(lighthouse.handle(0.0, b"a", SnapshotRequest(9, "job")))
    assert (snapshot.request, snapshot.sequence, snapshot.completed) == (9, 0, False)
    assert lighthouse.event_beat().latest == {"job": 0}


def test_a_message_for_another_daemon_is_refused() -> None:
    (refused,) = answers(Lighthouse(1).handle(0.0, b"a", SubmitJob(1, record().spec, "once")))
    assert "not for a lighthouse" in refused.reason


def one_run(lighthouse: Lighthouse, submission: str, life: str) -> tuple[list[object], list[object]]:
    """What its four members are told, from their joins to their completion."""
    lighthouse.handle(0.0, b"c", msgspec.structs.replace(roster(0), submission=submission))
    joined, completed = [], []
    for rank in range(4):
        member = f"job/{rank}"
        lighthouse.handle(0.0, b"a", MemberStarted(0, "job", 0, member, f"{life}{rank}", "n0"))
    for rank in range(4):
        member = f"job/{rank}"
        joined += lighthouse.handle(0.0, b"a", Join("job", RANKS, 0, member, f"{life}{rank}", 1, -1, 0, 0, [], 0))
    for rank in range(4):
        member = f"job/{rank}"
        completed += lighthouse.handle(0.0, b"a", Complete("job", RANKS, 0, member, f"{life}{rank}", 2, 0))
    return answers(joined), answers(completed)


def test_a_new_submission_under_a_used_name_is_a_new_job() -> None:
    lighthouse = Lighthouse(1)
    quorums = []
    for submission in ("first", "second"):
        (answer,), (completed,) = one_run(lighthouse, submission, submission)
        assert isinstance(answer, QuorumAnswer)
        assert isinstance(completed, Completed)
        quorums.append(answer.quorum_id)
    assert quorums[1] > quorums[0], "an id names one member list"


def test_without_a_coordinator_a_name_that_was_used_is_refused() -> None:
    lighthouse = Lighthouse(1)
    one_run(lighthouse, "", "first")
    (refused,) = answers(lighthouse.handle(1.0, b"x", roster(0)))
    assert isinstance(refused, Refused)
    assert (refused.code, "SEAMARK_JOB" in refused.reason) == ("NAME_TAKEN", True)
    (known,) = answers(lighthouse.handle(1.0, b"x", msgspec.structs.replace(roster(0), running=True)))
    assert isinstance(known, Acknowledged), "an agent that was there before"


def test_the_abort_of_a_job_without_a_coordinator_reaches_its_nodes_and_later_joiners() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"a", NodeHello("n0", "i", "ipc:///x", 4))
    lighthouse.handle(0.0, b"b", NodeHello("other", "i", "ipc:///y", 4))
    lighthouse.handle(0.0, b"a", roster(0))
    told = lighthouse.handle(0.0, b"a", AbortJob("job", "job/1", "x", "enough"))
    assert told == [Send(b"a", JobAborted("job", "job/1: enough"))]
    assert lighthouse.handle(0.0, b"a", AbortJob("job", "job/2", "y", "again")) == []
    later = lighthouse.handle(0.0, b"a", Join("job", RANKS, 0, "job/0", "z", 1, -1, 0, 0, [], 0))
    assert later == told
    running = msgspec.structs.replace(roster(0), running=True)
    assert JobAborted("job", "job/1: enough") in answers(lighthouse.handle(0.0, b"a", running))


STORE = StoreAddress("127.0.0.1", 20002, "s1")


@pytest.mark.parametrize(
    ("message", "from_its_node", "from_another", "from_a_client"),
    [
        (Join("job", RANKS, 0, "job/1", "x1", 1, -1, 0, 0, []), False, True, True),
        (Join("job", RANKS, 0, "job/1", "not heard of yet", 1, -1, 0, 0, []), False, True, True),
        (MemberStarted(0, "job", 0, "job/1", "x1", "n1"), False, True, True),
        (MemberStarted(0, "job", 1, "job/1", "of the next roster", "n1"), False, False, True),
        (LastQuorum(0, "job", 0, 0, -1, 0, [], False, "n1"), False, True, True),
        (Complete("job", RANKS, 0, "job/1", "x1", 2, 0), False, True, True),
        (MemberFaulted("job", "job/1", "x1", 0, KILLED, 0.0), False, True, True),
        (StoreLost(3, "job", 0, STORE, 0.0), False, True, True),
        (SnapshotRequest(4, "job"), False, False, False),
        (Join("another", RANKS, 0, "another/1", "x1", 1, -1, 0, 0, []), False, False, False),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, bool) else None,
)
def test_a_message_without_a_node_is_checked_against_the_owner_of_its_job_or_member(
    message: Message, from_its_node: bool, from_another: bool, from_a_client: bool
) -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"c", msgspec.structs.replace(roster(0), submission="s", store_node="n0"))
    lighthouse.handle(0.0, b"a", MemberStarted(0, "job", 0, "job/1", "x1", "n0"))
    assert lighthouse.foreign("n0", message) is from_its_node
    assert lighthouse.foreign("n1", message) is from_another
    assert lighthouse.foreign("", message) is from_a_client


def test_the_last_quorum_of_a_former_node_is_acknowledged_and_ignored() -> None:
    lighthouse = Lighthouse(2)
    lighthouse.handle(0.0, b"c", msgspec.structs.replace(roster(1), submission="s", running=True))
    last = LastQuorum(1, "job", 1, 1 << 40, 9, 9, ["job/0"], False, "n1")
    assert not lighthouse.foreign("n1", last)
    assert lighthouse.handle(0.0, b"a", last) == [Send(b"a", Acknowledged(1))]
    assert lighthouse.groups["job"].session.iteration < 9


def test_a_client_cannot_take_over_a_submitted_job_until_it_has_ended() -> None:
    lighthouse = Lighthouse(1)
    one_run(lighthouse, "s", "first")
    assert lighthouse.foreign("", roster(0)), "it has completed, and may be called again"
    lighthouse.handle(1.0, b"c", JobEnded("job", "s"))
    assert not lighthouse.foreign("", roster(0))


def test_a_node_cannot_report_the_loss_of_a_process_of_another_node() -> None:
    """Managers of replica groups are lost with their process, whatever job its loss is reported for."""
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"c", msgspec.structs.replace(roster(0), submission="s"))
    lighthouse.handle(0.0, b"a", MemberStarted(0, "job", 0, "job/1", "x1", "n0"))
    lighthouse.handle(0.0, b"m", ReplicaBeat("job", "group 0", "x1#m", "tcp://127.0.0.1:1", 0, 0))
    lost = MemberLost(1, "another", 0, "another/0", "x1", KILLED, 0.0, 0.0, "agent", node="n1")
    assert lighthouse.foreign("n1", lost)
    assert not lighthouse.foreign("n0", lost)


def test_a_client_may_speak_for_the_jobs_that_it_registered() -> None:
    lighthouse = Lighthouse(1)
    join = Join("job", RANKS, 0, "job/1", "x1", 1, -1, 0, 0, [])
    assert not lighthouse.foreign("", roster(0)), "a new one"
    lighthouse.handle(0.0, b"a", roster(0))
    assert not lighthouse.foreign("", join)


# --- jobs that have ended ----------------------------------------------------------------------------------


def submitted(name: str, submission: str = "once") -> Roster:
    made = roster(0)
    return msgspec.structs.replace(made, job=name, submission=submission)


def joined(lighthouse: Lighthouse, job: str, ranks: range) -> list[object]:
    said: list[object] = []
    for rank in ranks:
        member = f"job/{rank}"
        lighthouse.handle(0.0, b"a", MemberStarted(rank, job, 0, member, f"{member}#0", "n0"))
        said += lighthouse.handle(0.0, b"a", Join(job, RANKS, 0, member, f"{member}#0", 1, -1, 0, 0, []))
    return said


def test_an_ended_job_has_no_waiting_or_lost_members() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"a", NodeHello("n0", "i", "", 4))
    lighthouse.handle(0.0, b"c", submitted("job"))
    joined(lighthouse, "job", range(3))
    assert lighthouse.event_beat().waiting.keys() == {"job"}
    lighthouse.handle(0.0, b"c", JobEnded("job", "another"))
    assert lighthouse.event_beat().waiting.keys() == {"job"}
    lighthouse.handle(0.0, b"c", JobEnded("job", "once"))
    assert lighthouse.event_beat().waiting == {}
    (group,) = lighthouse.status(0.0, 1).groups
    assert (group.members, group.failures) == ([], [])
    assert lighthouse.groups["job"].node_lost(1.0, "n0", MISSED_HEARTBEATS) == []
    assert answers(lighthouse.handle(1.0, b"a", SnapshotRequest(2, "job")))[0].request == 2, "it is still told of"


def test_ended_jobs_are_forgotten_and_their_numbers_are_never_reused() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"c", submitted("job"))
    (first,) = [effect.message for effect in joined(lighthouse, "job", range(4)) if isinstance(effect, Publish)]
    lighthouse.handle(0.0, b"c", JobEnded("job", "once"))
    for number in range(ENDED_KEPT):
        lighthouse.handle(0.0, b"c", submitted(f"other{number}"))
        lighthouse.handle(0.0, b"c", JobEnded(f"other{number}", "once"))
    assert len(lighthouse.groups) == len(lighthouse.event_beat().latest) == ENDED_KEPT
    assert "job" not in lighthouse.groups
    lighthouse.handle(0.0, b"c", submitted("job", "again"))
    (again,) = [effect.message for effect in joined(lighthouse, "job", range(4)) if isinstance(effect, Publish)]
    assert again.quorum_id > first.quorum_id
    assert again.sequence > first.sequence


def test_a_new_job_is_not_forgotten_with_an_ended_job_of_the_same_name() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"c", submitted("job"))
    lighthouse.handle(0.0, b"c", JobEnded("job", "once"))
    lighthouse.handle(0.0, b"c", submitted("job", "again"))
    for number in range(ENDED_KEPT + 1):
        lighthouse.handle(0.0, b"c", submitted(f"other{number}"))
        lighthouse.handle(0.0, b"c", JobEnded(f"other{number}", "once"))
    assert lighthouse.groups["job"].quorum.submission == "again"


def test_the_events_of_replica_groups_are_forgotten_with_the_last_of_them() -> None:
    lighthouse = Lighthouse(1)
    lighthouse.handle(0.0, b"m", ReplicaBeat("job", "A", "A#0", "tcp://127.0.0.1:1", 1, 0))
    lighthouse.handle(1.0, b"m", ReplicaLeave("job", 1, "A", "A#0", "done"))
    assert lighthouse.event_beat().latest == {"job": 1}
    lighthouse.tick(2.0 + FORGET_AFTER)
    assert lighthouse.event_beat().latest == {}
    lighthouse.handle(9_000.0, b"m", ReplicaBeat("job", "A", "A#1", "tcp://127.0.0.1:1", 1, 0))
    lighthouse.handle(9_001.0, b"m", ReplicaLeave("job", 1, "A", "A#1", "done"))
    assert lighthouse.event_beat().latest == {"job": 2}


def test_quorum_ids_of_forgotten_replica_groups_are_never_reused() -> None:
    lighthouse = Lighthouse(1)

    def alone(now: float, name: str) -> int:
        request = ReplicaJoin("job", 1, Replica(name, f"{name}#0", "", "", 0, 1), 0, [])
        (quorum,) = [
            message for message in answers(lighthouse.handle(now, b"m", request)) if isinstance(message, ReplicaQuorum)
        ]
        lighthouse.handle(now, b"m", ReplicaLeave("job", 2, name, f"{name}#0", "done"))
        return quorum.quorum_id

    first = alone(0.0, "A")
    lighthouse.tick(1.0 + FORGET_AFTER)
    assert lighthouse.replicas == {}
    assert alone(9_000.0, "B") > first
