"""``seamark status`` and ``seamark events``: what is judged, shown, and said to be missing."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path
from typing import Literal

import msgspec
import pytest
from msgspec.structs import replace
from rich.console import Console

from seamark.protocol.messages import (
    RANKS,
    REPLICAS,
    Cause,
    CompletedEvent,
    CoordinatorStatus,
    Event,
    EventBeat,
    Failure,
    FailureEvent,
    GroupMember,
    GroupStatus,
    JobDetails,
    LighthouseStatus,
    NodeHealth,
    NodeStatus,
    QuorumEvent,
    RecoveredEvent,
    Replica,
    ReplicaQuorumEvent,
    Snapshot,
)
from seamarkd.cli.show.events import Printer, sentence
from seamarkd.cli.show.status import as_data, exposed, unfolded, without_clocks
from seamarkd.cli.show.status_tables import draw
from seamarkd.common.jobs import NO_PROGRESS
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.loading import load
from seamarkd.remote.errors import UnreachableError
from seamarkd.remote.event_reader import Reader
from seamarkd.views.status import assess, without_suite
from support.statuses import coordinator, drawn, job, lighthouse, member


def replicas(*failures: FailureEvent, count: int = 2, group: str = REPLICAS) -> GroupStatus:
    members = [GroupMember(f"r{number}", "i", "", 0.3, number - 1, number == 1) for number in range(count)]
    return GroupStatus("j", group, 9, "waits for 1 more replica", True, members, list(failures))


def replica_lost(kind: Literal["heartbeat", "left"] = "heartbeat") -> FailureEvent:
    cause = Cause(kind=kind, text="heartbeat timeout\nmore" if kind == "heartbeat" else "the end")
    failure = Failure("lost", "r7", "i", -1, "", -1, cause, -1.0, 1.0, 1.0, "heartbeat timeout")
    return FailureEvent("j", REPLICAS, 1, 3, failure)


def test_a_node_whose_health_checks_fail_is_a_problem_that_says_why() -> None:
    answer = coordinator()
    answer = msgspec.structs.replace(answer, nodes=[NodeStatus("n", 8, 2, unhealthy="disk: full")])
    report = assess(answer, lighthouse())
    assert (report.code, report.problems) == (1, ["node n takes no more jobs: disk: full"])
    assert report.nodes[0].cells[-1] == "takes no more jobs: disk: full"


def test_a_node_that_can_not_reach_another_one_is_a_problem_that_names_both() -> None:
    answer = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, state="up", reason="can't reach m", since=1.0)])
    report = assess(answer, lighthouse())
    assert (report.code, report.problems) == (1, ["node n can't reach m"])
    assert report.nodes[0].cells[-1] == "can't reach m"


def absent(state: str, reason: str) -> CoordinatorStatus:
    gone = NodeStatus("gpu-07", 8, 0, state=state, reason=reason, since=1_000.0, faults=3)
    return replace(coordinator(), absent_nodes=[gone])


def test_a_lost_node_is_a_problem_with_reason_time_and_cure() -> None:
    report = assess(absent("lost", "sends no heartbeat"), lighthouse())
    (problem,) = report.problems
    assert report.code == 1
    assert re.fullmatch(r"node gpu-07 is lost since 19(69|70)-..-.. ..:..:..: sends no heartbeat", problem)
    assert "until seamark forget NODE removes it" in drawn(absent("lost", "sends no heartbeat"), lighthouse())
    row = report.nodes[-1]
    assert (row.cells[0], row.cells[4], row.cells[-1], row.bad) == ("gpu-07", "3", "lost: sends no heartbeat", True)


def test_a_lost_node_that_the_lighthouse_still_waits_for_is_one_problem() -> None:
    silent = replace(lighthouse(), nodes=[NodeHealth("n", 0.1, ""), NodeHealth("gpu-07", 60.0, "agent down")])
    assert len(assess(absent("lost", "sends no heartbeat"), silent).problems) == 1
    assert assess(absent("left", "new driver"), silent).problems == []


def test_a_node_that_left_in_order_is_shown_and_is_no_problem() -> None:
    report = assess(absent("left", "new driver"), lighthouse())
    assert (report.code, report.nodes[-1].cells[-1], report.nodes[-1].bad) == (0, "left: new driver", False)
    assert report.remarks == []


def test_a_node_that_drains_and_is_gone_from_the_lighthouse_is_not_missed() -> None:
    drains = replace(coordinator(), nodes=[NodeStatus("n", 8, 2), NodeStatus("m", 8, 0, "new driver")])
    report = assess(drains, lighthouse())
    assert (report.code, report.nodes[0].cells[-1]) == (0, "drains: new driver")


def test_faults_and_times_are_shown_if_the_coordinator_knows_them() -> None:
    assert "faults" not in drawn(coordinator(), lighthouse())
    known = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, software="seamark 1", state="up", since=9.0, faults=4)])
    (head, row) = [line for line in drawn(known, lighthouse()).splitlines() if line.startswith("n")]
    assert head.split() == ["node", "slots", "used", "last", "beat", "faults", "since", "state"]
    assert row.split()[4] == "4"


def of_versions(coordinator_is: str, **agents: str) -> CoordinatorStatus:
    nodes = [NodeStatus(node, 8, 2, software=software) for node, software in agents.items()]
    return msgspec.structs.replace(coordinator(), software=coordinator_is, nodes=nodes)


def test_versions_and_commits_are_shown_and_of_agents_those_that_differ() -> None:
    today = "seamark 0.2.0 (754897f60c)"
    alike = drawn(of_versions(today, n=today), msgspec.structs.replace(lighthouse(), software="seamark 0.1.0"))
    assert "0.2.0 (754897f60c)" in alike
    assert "0.1.0 or older" in alike
    assert "agent" not in alike
    nodes = assess(of_versions(today, a=today, b="", c="seamark 0.3.0 (1234567890)"), lighthouse()).nodes
    assert [row.cells[3] for row in nodes] == ["", "0.1.0 or older", "0.3.0 (1234567890)", ""]
    (node, _) = assess(of_versions("seamark 0.1.0", a=""), lighthouse()).nodes
    assert node.cells[3] == "", "a coordinator of 0.1.0 knows no agent's version"


def test_an_agent_that_is_too_old_for_the_lighthouse_is_named() -> None:
    today, another = "seamark 0.2.0 (754897f60c)", "seamark 0.2.0 (1234567890)"
    assert assess(of_versions(today, a=another), lighthouse()).problems == [
        "node a sends no heartbeat to the lighthouse"
    ]
    assert assess(of_versions(today, a=""), lighthouse()).problems == [
        "node a sends no heartbeat to the lighthouse: its agent is version 0.1.0 or older, the coordinator 0.2.0: "
        "upgrade the older one"
    ]


@pytest.mark.parametrize(
    ("first", "second", "code", "problem"),
    [
        (coordinator(), lighthouse(), 0, ""),
        (coordinator(job()), lighthouse(), 0, ""),
        (coordinator(job(state="STARTING", alive=0)), lighthouse(), 0, ""),
        (coordinator(job(state="FAILED", alive=0)), lighthouse(), 0, ""),
        (coordinator(job(alive=1)), lighthouse(), 1, "job j runs with 1 of 2 ranks"),
        (coordinator(job(sentence=f"{NO_PROGRESS}: why")), lighthouse(), 1, "job j makes no progress: why"),
        (coordinator(job(state="PENDING", sentence="no slots")), lighthouse(), 1, "waits for free slots: no slots"),
        (coordinator(job(state="PENDING", sentence="waits for 1 node")), lighthouse(), 1, "job j waits for 1 node"),
        (coordinator(trouble="the disk is full"), lighthouse(), 1, "the coordinator: the disk is full"),
        (coordinator(), lighthouse(sentence="many nodes are silent"), 1, "the lighthouse: many nodes"),
        (coordinator(), lighthouse(verdict="frozen"), 1, "node n: frozen"),
        (coordinator(), lighthouse(age=0.6), 1, "node n: silent"),
        (coordinator(nodes=("n", "m")), lighthouse(), 1, "node m sends no heartbeat"),
        (coordinator(), lighthouse(replicas()), 0, ""),
        (coordinator(), lighthouse(replicas(replica_lost("left"))), 0, ""),
        (coordinator(), lighthouse(replicas(replica_lost())), 1, "job j: r7 lost: heartbeat timeout"),
        ("no answer", lighthouse(), 1, "the coordinator is unreachable"),
        (coordinator(), "no answer", 1, "the lighthouse is unreachable"),
        ("no answer", "no answer", 2, "the lighthouse is unreachable"),
    ],
)
def test_the_exit_code_and_the_sentence_behind_it(
    first: CoordinatorStatus | str, second: LighthouseStatus | str, code: int, problem: str
) -> None:
    report = assess(first, second)
    assert report.code == code
    assert any(problem in text for text in report.problems) if problem else not report.problems
    assert json.loads(json.dumps(as_data(first, second, report)))["code"] == code


def test_without_a_suite_the_standalone_jobs_are_shown() -> None:
    well, ill = (coordinator(job("a")), lighthouse()), (coordinator(job("b", alive=1)), lighthouse())
    assert without_suite({"a": well}).code == 0
    report = without_suite({"a": well, "b": ill})
    assert (report.code, report.problems) == (1, ["b: job b runs with 1 of 2 ranks: fine"])
    out = io.StringIO()
    Console(file=out, width=200).print(draw(report))
    assert [line for line in out.getvalue().splitlines() if line.startswith(("no suite", "standalone"))] == [
        "no suite runs on this host",
        "standalone job a",
        "standalone job b",
    ]
    assert "unreachable" not in out.getvalue()
    found = json.loads(json.dumps(as_data("none", "none", report)))["standalone"]
    assert {name: one["code"] for name, one in found.items()} == {"a": 0, "b": 1}


def test_without_a_suite_and_a_standalone_job_that_is_said_plainly() -> None:
    report = without_suite({})
    assert report.code == 2
    assert report.problems == ["no suite and no standalone job runs on this host: seamark up starts a suite"]


def test_ranks_without_daemons_are_a_problem_with_its_cure() -> None:
    report = without_suite({}, ["a", "b"])
    assert report.code == 2
    assert "ranks of a, b do: seamark up continues these jobs" in report.problems[0]


def test_members_come_worst_first_and_not_more_than_people_read() -> None:
    members = [member(rank) for rank in range(25)]
    members[7] = member(7, step=-1)
    members[9] = member(9, step=40)
    members[11] = member(11, alive=False, step=50)
    report = assess(coordinator(job(), members=members), lighthouse())
    assert [row.cells[0] for row in report.members["j"]][:4] == ["11", "7", "9", "0"]
    assert len(report.members["j"]) == 20
    assert "and 5 more" in drawn(coordinator(job(), members=members), lighthouse())


def test_ranks_that_have_finished_before_the_others_are_not_missed() -> None:
    """As when rank 0 evaluates the model after the training."""
    members = [member(0), member(1, alive=False)]
    status = coordinator(job(alive=1), members=members)
    assert assess(status, lighthouse()).code == 1
    report = assess(replace(status, details={"j": JobDetails(finished=["j/1"])}), lighthouse())
    assert (report.code, report.problems) == (0, [])
    assert [(row.cells[0], row.cells[3], row.bad) for row in report.members["j"]] == [
        ("0", "alive", False),
        ("1", "finished", False),
    ]


def test_a_late_lighthouse_is_said_and_is_no_fault() -> None:
    report = assess(coordinator(job()), lighthouse(late=0.8))
    assert report.code == 0
    assert any("runs 0.8 s late" in note for note in report.notes)


def test_the_quorums_sentence_goes_before_the_coordinators_while_a_job_lives() -> None:
    waiting = {"j": "waits for rank 3"}
    assert "waits for rank 3" in drawn(coordinator(job()), lighthouse(waiting=waiting))
    assert "waits for rank 3" not in drawn(coordinator(job(state="SUCCEEDED")), lighthouse(waiting=waiting))


def test_replica_groups_are_shown_with_their_quorum_and_the_failed_ones_first() -> None:
    text = drawn(coordinator(), lighthouse(replicas(replica_lost()), replicas(replica_lost(), group=RANKS)))
    assert text.count("replicas of j: waits for 1 more replica") == 1
    rows = [line.split() for line in text.splitlines() if line.startswith("r") and line[1].isdecimal()]
    assert rows == [
        ["r7", "lost", "heartbeat", "timeout"],
        ["r0", "0.3", "s", "none", "yet", "alive"],
        ["r1", "0.3", "s", "0", "joined"],
    ]
    assert "left  " in drawn(coordinator(), lighthouse(replicas(replica_lost("left"))))
    assert "and 6 more" in drawn(coordinator(), lighthouse(replicas(replica_lost(), count=25)))


def test_replica_groups_are_in_the_data() -> None:
    answers = (coordinator(), lighthouse(replicas(replica_lost())))
    (group,) = as_data(*answers, assess(*answers))["lighthouse"]["groups"]
    assert [member["member"] for member in group["members"]] == ["r0", "r1"]
    assert group["failures"][0]["failure"]["cause"]["kind"] == "heartbeat"


def test_what_a_job_wrote_is_shown_and_does_not_steer_the_terminal() -> None:
    text = drawn(coordinator(job(sentence="[red]x[/] \x1b[2J \udc80 \n[/oops]")), lighthouse())
    assert r"[red]x[/] \x1b[2J \udc80 \n[/oops]" in text


def test_an_open_address_is_said() -> None:
    assert "tcp://*:29710 is open to the network" in drawn(coordinator(), lighthouse(), exposed=["tcp://*:29710"])


def test_keys_make_no_address_open(tmp_path: Path) -> None:
    flags = {"security.insecure": True, "coordinator.address": "tcp://10.0.0.1:5"}
    assert exposed(load(None, {}, flags)) == ["tcp://10.0.0.1:5"]
    assert exposed(load(None, {}, flags | {"security.keys": str(tmp_path)})) == []


def test_what_was_refused_is_said_of_each_daemon() -> None:
    counts = {"unknown_key": 3, "other_node": 1, "fields": 2, "send:No route to host": 9}
    with_agent = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, "", {"not_allowed": 4})], dropped={"header": 1})
    text = drawn(with_agent, replace(lighthouse(), dropped=counts))
    refused = "1 messages in the name of another node, 3 connections with an unknown key"
    for said in (
        f"the lighthouse refused peers, the last one 0.0 s ago: {refused}; its log names them",
        "the lighthouse dropped invalid messages, the last one 0.0 s ago: 2 fields",
        "the coordinator dropped invalid messages, the last one 0.0 s ago: 1 header",
        "the agent of node n refused peers, the last one 0.0 s ago: 4 messages that their sender may not send",
    ):
        assert said in text
    assert "No route" not in text, "who is gone is no fault"
    assert assess(with_agent, lighthouse()).code == 0


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("tcp://127.0.0.1:1", True),
        ("tcp://127.9.9.9:1", True),
        ("tcp://[::1]:1", True),
        ("tcp://localhost:1", True),
        ("ipc:///run/x", True),
        ("tcp://*:1", False),
        ("tcp://0.0.0.0:1", False),
        ("tcp://10.0.0.1:1", False),
        ("tcp://head:1", False),
    ],
)
def test_which_addresses_stay_on_this_host(address: str, expected: bool) -> None:
    assert on_loopback(address) is expected


def test_a_wildcard_is_reached_on_this_host() -> None:
    assert connectable("tcp://*:29710") == connectable("tcp://0.0.0.0:29710") == "tcp://127.0.0.1:29710"
    assert connectable("tcp://head:29710") == "tcp://head:29710"


def test_the_time_alone_is_no_change() -> None:
    def seen(age: float, alive: int) -> object:
        return without_clocks(as_data(coordinator(job(alive=alive)), lighthouse(age=age), assess("", "")))

    assert seen(0.1, 2) == seen(0.2, 2)
    assert seen(0.1, 2) != seen(0.1, 1)


# --- events ------------------------------------------------------------------------------------------------


def lost(sequence: int, epoch: int = 1, at: float = 1.0) -> FailureEvent:
    cause = Cause(kind="signal", status=9, text="killed by SIGKILL\nmore")
    failure = Failure("lost", "j/2", "i", 2, "node-a", 3, cause, -1.0, at, at, "agent")
    return FailureEvent("j", "ranks", epoch, sequence, failure)


def quorum(sequence: int, epoch: int = 1) -> QuorumEvent:
    return QuorumEvent("j", "ranks", epoch, sequence, 1, 0, 4, 4, [], 2.0, 3, [])


def recovered(sequence: int) -> RecoveredEvent:
    return RecoveredEvent("j", REPLICAS, 1, sequence, "r7", "i")


def replica_quorum(taking_part: list[Replica]) -> ReplicaQuorumEvent:
    return ReplicaQuorumEvent("j", REPLICAS, 1, 4, 9, taking_part, "all there")


def snapshot(*events: Event, latest: int, epoch: int = 1, completed: bool = False) -> Snapshot:
    failures = [event for event in events if isinstance(event, FailureEvent)]
    quorums = [event for event in events if isinstance(event, QuorumEvent)]
    returns = [event for event in events if isinstance(event, RecoveredEvent)]
    return Snapshot(1, "j", epoch, latest, failures, quorums, completed, "", returns)


class Known:
    """A lighthouse that answers with this snapshot."""

    def __init__(self, answer: Snapshot | None = None) -> None:
        self.answer = answer
        self.asked = 0

    def __call__(self, name: str) -> Snapshot | None:
        self.asked += 1
        return self.answer


def test_history_is_in_order_and_says_what_is_no_longer_kept() -> None:
    reader = Reader(Known(snapshot(lost(1), lost(5), quorum(2), quorum(6), latest=8, completed=True)))
    assert reader.history("j") == [
        lost(1),
        quorum(2),
        "j: events 3-4 were no longer kept by the lighthouse",
        lost(5),
        quorum(6),
        "j: event 7 was no longer kept by the lighthouse",
        CompletedEvent("j", "ranks", 1, 8),
    ]


def test_returns_are_part_of_the_history() -> None:
    history = [replica_lost(), recovered(4)]
    reader = Reader(Known(snapshot(*history, latest=4)))
    assert reader.history("j") == ["j: events 1-2 were no longer kept by the lighthouse", *history]


def test_an_event_comes_out_once_and_a_gap_is_filled_from_a_snapshot() -> None:
    known = Known(snapshot(lost(1), quorum(2), latest=2))
    reader = Reader(known)
    reader.history("j")
    assert reader.event(lost(1)) == []
    assert reader.event(lost(3)) == [lost(3)]
    assert reader.event(lost(3)) == []
    known.answer = snapshot(lost(3), quorum(4), lost(5), quorum(6), latest=6)
    expected = ["j: events 4-5 were missed and requested again", quorum(4), lost(5), quorum(6)]
    assert reader.event(quorum(6)) == expected
    assert known.asked == 2


def test_a_lost_tail_is_found_by_the_beat_and_only_then_is_anything_asked() -> None:
    known = Known(snapshot(lost(1), latest=1))
    reader = Reader(known)
    reader.history("j")
    assert reader.beat(EventBeat(1, {"j": 1, "other": 9}, {}), "j") == []
    assert known.asked == 1
    known.answer = snapshot(lost(1), quorum(2), latest=2)
    assert reader.beat(EventBeat(1, {"j": 2}, {}), None) == ["j: event 2 was missed and requested again", quorum(2)]


def test_a_new_lighthouse_numbers_anew_whether_or_not_it_knows_the_job_yet() -> None:
    for answer in (None, snapshot(lost(1, 2), latest=1, epoch=2)):
        known = Known(snapshot(quorum(9), latest=9))
        reader = Reader(known)
        reader.history("j")
        known.answer = answer
        started = "j: the lighthouse was restarted and numbers its events from 1 again"
        assert reader.event(lost(1, 2)) == [started, lost(1, 2)]
        assert reader.event(quorum(10)) == []
        assert reader.event(quorum(2, 2)) == [quorum(2, 2)]


def test_a_lighthouse_that_gives_no_snapshot_loses_no_event_that_came() -> None:
    def silent(name: str) -> Snapshot | None:
        raise UnreachableError("no answer")

    reader = Reader(silent)
    assert reader.event(lost(3)) == ["j: no answer", "j: events 1-2 were no longer kept by the lighthouse", lost(3)]


def test_sentences() -> None:
    assert sentence(lost(1)) == "rank 2 on node-a lost: killed by SIGKILL (iteration 3)"
    assert sentence(quorum(1)) == "quorum: iteration 4, 0 ranks, restart 4"
    assert sentence(replica_lost()) == "r7 lost: heartbeat timeout"
    assert sentence(recovered(1)) == "r7 is back"
    taking_part = [Replica(f"r{number}", "i", "", "", 5 + number, 1) for number in range(2)]
    assert sentence(replica_quorum(taking_part[:1])) == "quorum: 1 replica at step 5: r0"
    assert sentence(replica_quorum(taking_part)) == "quorum: 2 replicas at steps 5 to 6: r0, r1"


def test_events_before_a_moment_are_left_out_with_what_was_missed_before_them(
    capsys: pytest.CaptureFixture[str],
) -> None:
    printer = Printer(as_json=True, offset=0.0, not_before=5.0)
    printer.show(["old gap", lost(3, at=4.0), "new gap", lost(5, at=6.0)])
    out, err = capsys.readouterr()
    assert [json.loads(line)["sequence"] for line in out.splitlines()] == [5]
    assert err == "new gap\n"


def test_an_event_without_a_time_is_as_old_as_the_one_before_it(capsys: pytest.CaptureFixture[str]) -> None:
    printer = Printer(as_json=True, offset=0.0, not_before=5.0)
    printer.show([lost(3, at=4.0), recovered(4), lost(5, at=6.0), recovered(6)])
    assert [json.loads(line)["sequence"] for line in capsys.readouterr().out.splitlines()] == [5, 6]


def test_a_line_names_job_number_and_group(capsys: pytest.CaptureFixture[str]) -> None:
    Printer(as_json=False).show([replica_lost(), recovered(4)])
    assert capsys.readouterr().out.splitlines() == [
        "---------- --:--:--.---  j  #3  replicas  r7 lost: heartbeat timeout",
        "---------- --:--:--.---  j  #4  replicas  r7 is back",
    ]


def test_what_was_refused_long_ago_alarms_nobody() -> None:
    ago = {"unknown_key": 7_000.0, "other_node": 9_000.0}
    old = replace(lighthouse(), dropped={"unknown_key": 3, "other_node": 1}, dropped_ago=ago)
    node = NodeStatus("n", 8, 2, "", {"not_allowed": 4}, "", {"not_allowed": 200.0})
    report = assess(replace(coordinator(), nodes=[node]), old)
    (remark,) = report.remarks
    assert remark.startswith("the lighthouse refused peers, the last one 117 min ago: 1 messages in the name")
    (note,) = report.notes
    assert note.startswith("the agent of node n refused peers, the last one 3 min ago: 4 messages")


def test_without_a_terminal_each_row_is_one_line() -> None:
    long = "waits for slots " * 30 + "on n"
    report = assess(coordinator(job("one", sentence=long), job("two")), lighthouse())
    lines = unfolded(Console(file=io.StringIO(), width=80), draw(report)).splitlines()
    (row,) = (line for line in lines if line.startswith("one "))
    assert row.endswith(long)
    assert all(line == line.rstrip() for line in lines)
