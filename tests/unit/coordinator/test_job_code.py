"""Which nodes may join a job with their Seamark, and what the user hears about files that differ."""

from __future__ import annotations

from typing import Any

from seamark._protocol.messages import CodeAccepted, JobCode, PrepareJob, StopWorkers, StoreReady
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.code import MIXED, MOST_FILE_NOTES
from support.coordinator_bench import STORE, Bench, restarted, start_all


def report(bench: Bench, node: str, **fields: Any) -> list[CodeAccepted]:
    bench.send(JobCode("job", node, bench.job.generation, **fields), node.encode())
    return bench.told(CodeAccepted)


def store_ready(bench: Bench) -> None:
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))


def begun(*digests: str) -> Bench:
    """A job that runs on one node for each digest."""
    bench = Bench(len(digests), min_nodes=len(digests), max_nodes=len(digests), max_restarts=0)
    start(bench, *digests)
    return bench


def start(bench: Bench, *digests: str) -> None:
    store_ready(bench)
    for number, digest in enumerate(digests):
        assert report(bench, f"n{number}", asks=digest) == [CodeAccepted("job", digest)]
    start_all(bench)
    assert bench.job.state == "RUNNING"


def test_hosts_that_begin_a_job_may_have_different_releases_and_the_user_is_told() -> None:
    assert begun("a", "a").job.texts.notes == []
    assert begun("a", "b").job.texts.notes == [MIXED]


def test_a_node_with_a_seamark_that_the_job_began_with_joins_also_after_a_restart_of_the_coordinator() -> None:
    bench = restarted(begun("a", "b"))
    bench.hello("n1")
    assert report(bench, "n1", asks="a") == [CodeAccepted("job", "a")]


def test_a_digest_is_in_the_database_before_its_ranks_start() -> None:
    bench = Bench()
    store_ready(bench)
    report(bench, "n0", asks="a")
    assert isinstance(bench.said[0], Persist)


def test_another_seamark_restarts_all_ranks_once_with_new_keepers_and_costs_no_restart() -> None:
    bench = begun("a", "a")
    assert report(bench, "n1", asks="b") == []
    assert [order.final for order in bench.told(StopWorkers)] == [True, True]
    assert "node n1 has different Seamark code than this job started with" in bench.job.texts.notes[0]
    assert report(bench, "n1", asks="b") == []
    assert bench.said == []
    bench.all_stopped()
    assert len(bench.told(PrepareJob)) == 2
    # The other host is not upgraded yet.
    start(bench, "a", "b")
    assert bench.job.restart.budget.spent == []


def test_restarts_before_the_upgrade_no_longer_count() -> None:
    bench = Bench(max_restarts=1)
    start(bench, "a")
    bench.exit(0, -9, replacement="new")
    assert bench.job.restart.budget.remaining == 0
    report(bench, "n0", asks="b")
    assert bench.job.restart.budget.remaining == 1


def test_a_restarted_coordinator_repeats_the_order_to_end_the_keepers() -> None:
    bench = begun("a")
    report(bench, "n0", asks="b")
    bench = restarted(bench)
    bench.hello("n0")
    assert [order.final for order in bench.told(StopWorkers)] == [True]


def test_ranks_that_began_under_an_earlier_coordinator_count_as_the_code_of_the_job() -> None:
    bench = Bench()
    bench.run()
    report(bench, "n0", running="a")
    assert report(bench, "n0", asks="a") == [CodeAccepted("job", "a")]


def test_a_report_about_an_earlier_generation_or_from_another_node_changes_nothing() -> None:
    bench = begun("a")
    assert bench.send(JobCode("job", "n0", 7, asks="b")) == []
    assert bench.send(JobCode("job", "n9", 0, asks="b")) == []


def test_a_file_that_differs_between_hosts_is_named_once_with_the_hosts() -> None:
    bench = begun("a", "a", "a")
    report(bench, "n1", sources={"train.py": "1", "model.py": "1", "only_here.py": "1"})
    report(bench, "n0", sources={"train.py": "1", "model.py": "2"})
    report(bench, "n2", sources={"train.py": "1", "model.py": "3"})
    (note,) = bench.job.texts.notes
    assert note.startswith("not the same on the hosts n0 and n1: model.py. ")


def test_many_edits_leave_room_for_other_notes() -> None:
    bench = begun("a")
    for count in range(1, 60):
        report(bench, "n0", changed=[f"{number:02}.py" for number in range(count)])
    assert len(bench.job.texts.notes) == MOST_FILE_NOTES
    assert bench.job.texts.notes[1].startswith("changed since the job began: 01.py. ")
