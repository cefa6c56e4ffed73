"""Which states of a suite are problems, and what is said about them."""

from __future__ import annotations

import json
import re

import msgspec
import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    IS_STALLED,
    CoordinatorStatus,
    JobDetails,
    LighthouseStatus,
    NodeHealth,
    NodeStatus,
)
from seamarkd.cli.show.status import as_data
from seamarkd.views.status import Finding, assess, without_suite
from support.events import replica_lost
from support.statuses import coordinator, drawn, job, lighthouse, member, replicas


def test_a_node_whose_health_checks_fail_is_a_problem_that_says_why() -> None:
    answer = coordinator()
    answer = msgspec.structs.replace(answer, nodes=[NodeStatus("n", 8, 2, unhealthy="disk: full")])
    report = assess(answer, lighthouse())
    assert (report.code, report.problems) == (1, ["node n takes no more jobs: disk: full"])
    assert report.nodes[0].state == "takes no more jobs: disk: full"


def test_a_node_that_can_not_reach_another_one_is_a_problem_that_names_both() -> None:
    answer = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, state="up", reason="can't reach m", since=1.0)])
    report = assess(answer, lighthouse())
    assert (report.code, report.problems) == (1, ["node n can't reach m"])
    assert report.nodes[0].state == "can't reach m"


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
    assert (row.name, row.faults, row.state, row.bad) == ("gpu-07", "3", "lost: sends no heartbeat", True)


def test_a_lost_node_that_the_lighthouse_still_waits_for_is_one_problem() -> None:
    silent = replace(lighthouse(), nodes=[NodeHealth("n", 0.1, ""), NodeHealth("gpu-07", 60.0, "agent down")])
    assert len(assess(absent("lost", "sends no heartbeat"), silent).problems) == 1
    assert assess(absent("left", "new driver"), silent).problems == []


def test_a_node_that_left_in_order_is_shown_and_is_no_problem() -> None:
    report = assess(absent("left", "new driver"), lighthouse())
    assert (report.code, report.nodes[-1].state, report.nodes[-1].bad) == (0, "left: new driver", False)
    assert report.remarks == []


def test_a_node_that_drains_and_is_gone_from_the_lighthouse_is_not_missed() -> None:
    drains = replace(coordinator(), nodes=[NodeStatus("n", 8, 2), NodeStatus("m", 8, 0, "new driver")])
    report = assess(drains, lighthouse())
    assert (report.code, report.nodes[0].state) == (0, "drains: new driver")


def of_versions(coordinator_is: str, **agents: str) -> CoordinatorStatus:
    nodes = [NodeStatus(node, 8, 2, software=software) for node, software in agents.items()]
    return msgspec.structs.replace(coordinator(), software=coordinator_is, nodes=nodes)


def test_versions_and_commits_are_shown_and_of_agents_those_that_differ() -> None:
    today = "seamark 1.0 (754897f60c)"
    other = "seamark 1.0 (1234567890)"
    alike = drawn(of_versions(today, n=today), msgspec.structs.replace(lighthouse(), software=other))
    assert "1.0 (754897f60c)" in alike
    assert "1.0 (1234567890)" in alike
    assert "agent" not in alike
    nodes = assess(of_versions(today, a=today, c=other), lighthouse()).nodes
    assert [row.version for row in nodes] == ["", "1.0 (1234567890)", ""]


@pytest.mark.parametrize(
    ("first", "second", "code", "problem"),
    [
        (coordinator(), lighthouse(), 0, ""),
        (coordinator(job()), lighthouse(), 0, ""),
        (coordinator(job(state="STARTING", alive=0)), lighthouse(), 0, ""),
        (coordinator(job(state="FAILED", alive=0)), lighthouse(), 0, ""),
        (coordinator(job(alive=1)), lighthouse(), 1, "job j runs with 1 of 2 ranks"),
        (
            coordinator(replace(job(sentence="makes no progress: why"), activity=IS_STALLED)),
            lighthouse(),
            1,
            "job j makes no progress: why",
        ),
        (coordinator(job(state="PENDING", sentence="no slots")), lighthouse(), 1, "job j is pending: no slots"),
        (
            coordinator(job(state="PENDING", sentence="waits for 1 node")),
            lighthouse(),
            1,
            "is pending: waits for 1 node",
        ),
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
def test_each_problem_gives_its_exit_code_and_its_sentence(
    first: CoordinatorStatus | str, second: LighthouseStatus | str, code: int, problem: str
) -> None:
    report = assess(first, second)
    assert report.code == code
    assert any(problem in text for text in report.problems) if problem else not report.problems
    assert json.loads(json.dumps(as_data(first, second, report)))["code"] == code


def test_a_host_without_a_suite_or_a_job_is_told_how_to_start_one() -> None:
    report = without_suite({})
    assert report.code == 2
    assert report.problems == ["no cluster and no standalone job runs on this host: seamark up starts a cluster"]


def test_ranks_without_daemons_are_a_problem_with_its_cure() -> None:
    report = without_suite({}, ["a", "b"])
    assert report.code == 2
    assert "ranks of a, b do: seamark up continues these jobs" in report.problems[0]


def test_ranks_are_listed_worst_first_and_up_to_a_limit() -> None:
    members = [member(rank) for rank in range(25)]
    members[7] = member(7, step=-1)
    members[9] = member(9, step=40)
    members[11] = member(11, alive=False, step=50)
    report = assess(coordinator(job(), members=members), lighthouse())
    assert [row.status.rank for row in report.members["j"]][:4] == [11, 7, 9, 0]
    assert len(report.members["j"]) == 20
    assert "and 5 more" in drawn(coordinator(job(), members=members), lighthouse())


def test_ranks_that_have_finished_before_the_others_are_not_missed() -> None:
    """As when rank 0 evaluates the model after the training."""
    members = [member(0), member(1, alive=False)]
    status = coordinator(job(alive=1), members=members)
    assert assess(status, lighthouse()).code == 1
    report = assess(replace(status, details={"j": JobDetails(finished=["j/1"])}), lighthouse())
    assert (report.code, report.problems) == (0, [])
    assert [(row.status.rank, row.state, row.bad) for row in report.members["j"]] == [
        (0, "alive", False),
        (1, "finished", False),
    ]


def test_a_late_lighthouse_is_a_warning_and_no_problem() -> None:
    report = assess(coordinator(job()), lighthouse(late=0.8))
    assert report.code == 0
    assert any("runs 0.8 s late" in note for note in report.notes)


def test_old_refusals_are_a_remark_and_recent_ones_a_warning() -> None:
    ago = {"unknown_key": 7_000.0, "other_node": 9_000.0}
    old = replace(lighthouse(), dropped={"unknown_key": 3, "other_node": 1}, dropped_ago=ago)
    node = NodeStatus("n", 8, 2, "", {"not_allowed": 4}, "", {"not_allowed": 200.0})
    report = assess(replace(coordinator(), nodes=[node]), old)
    (remark,) = report.remarks
    assert remark.startswith("the lighthouse refused peers, the last one 117 min ago: 1 messages in the name")
    (note,) = report.notes
    assert note.startswith("the agent of node n refused peers, the last one 3 min ago: 4 messages")


def test_a_finding_names_its_job_whatever_its_sentence_looks_like() -> None:
    name = "two words:"
    short = replace(job(name, alive=1), notes=["is slow"])
    assert assess(coordinator(short), lighthouse(verdict="frozen")).findings == [
        Finding("problem", "node n: frozen, last beat 0.1 s ago"),
        Finding("problem", f"job {name} runs with 1 of 2 ranks: fine", name),
        Finding("note", f"job {name}: is slow", name),
    ]


def test_a_node_that_drains_or_has_left_is_neither_good_nor_bad() -> None:
    drains = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, "new driver")])
    answers = (coordinator(), drains, absent("left", "new driver"), absent("lost", "sends no heartbeat"))
    assert [assess(answer, lighthouse()).nodes[-1].health for answer in answers] == ["good", "warn", "warn", "bad"]


@pytest.mark.parametrize(("state", "problems"), [("RUNNING", ["job j: saves fail"]), ("SUCCEEDED", [])])
def test_failing_saves_are_a_problem_until_the_job_ends(state: str, problems: list[str]) -> None:
    assert assess(coordinator(replace(job(state=state), unsaved="saves fail")), lighthouse()).problems == problems
