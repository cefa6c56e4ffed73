"""The status of one job among others."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import NodeStatus
from seamarkd.views.one_job import job_names, narrowed, without_job
from seamarkd.views.status import assess
from support.statuses import coordinator, job, lighthouse, member, replicas

LOST = NodeStatus("far", 8, 0, state="lost", reason="no heartbeat", since=9.0)


def busy_cluster(own):
    answer = coordinator(own, job("other", alive=1), members=[member(0), member(1)])
    return replace(answer, absent_nodes=[LOST]), lighthouse()


def test_the_problems_of_other_jobs_and_nodes_are_left_out():
    answers = busy_cluster(job())
    assert len(assess(*answers).problems) == 2
    report = assess(*narrowed("j", *answers))
    assert (report.code, report.problems) == (0, [])
    assert [row.status.job for row in report.jobs] == ["j"]
    assert [row.name for row in report.nodes] == ["n"]
    assert len(report.members["j"]) == 2


def test_a_job_keeps_its_own_problem():
    report = assess(*narrowed("other", *busy_cluster(job())))
    assert (report.code, report.problems) == (1, ["job other runs with 1 of 2 ranks: fine"])


def test_a_pending_job_is_shown_with_all_nodes():
    report = assess(*narrowed("j", *busy_cluster(job(state="PENDING"))))
    assert [row.name for row in report.nodes] == ["n", "far"]


def test_replica_groups_are_found_without_a_coordinator():
    answers = "no answer", lighthouse(replicas(), replace(replicas(), job="other"))
    assert job_names(*answers) == ["j", "other"]
    assert list(assess(*narrowed("j", *answers)).replicas) == ["j"]


def test_a_missing_job_gets_the_names_of_the_others_and_the_way_to_its_history():
    assert without_job("x", ["a", "b"], 64).remarks[0].startswith("no job x runs here; the jobs are: a, b. ")
    assert "seamark why 'my run'" in without_job("my run", [], 2).remarks[0]
