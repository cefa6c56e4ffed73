"""Waiting jobs start in order: later, smaller jobs do not starve a large one."""

from __future__ import annotations

from seamark._protocol.messages import StopJob, SubmitJob, WorkersStopped
from support.coordinator_bench import Bench, spec


def submit(bench: Bench, name: str, **changes: object) -> None:
    bench.now += 0.1
    bench.send(SubmitJob(1, spec(name=name, **changes), name), b"operator")


def cancel(bench: Bench, name: str) -> None:
    bench.send(StopJob(2, name, "cancelled"), b"operator")
    bench.send(WorkersStopped(bench.core.jobs[name].ranks.request, name, 0))


def started(bench: Bench) -> list[str]:
    bench.core.tick(bench.now)
    return [name for name, job in bench.core.jobs.items() if job.state in ("STARTING", "RUNNING")]


def test_a_small_job_does_not_take_the_slots_that_an_earlier_one_waits_for() -> None:
    bench = Bench()
    submit(bench, "large", nproc_per_node=8)
    submit(bench, "small")
    assert started(bench) == ["job"]
    assert bench.core.jobs["small"].texts.sentence == "waits in the queue behind large"
    cancel(bench, "job")
    assert started(bench) == ["large"]
    cancel(bench, "large")
    assert started(bench) == ["small"]


def test_the_next_job_starts_when_the_one_before_it_is_cancelled() -> None:
    bench = Bench()
    submit(bench, "large", nproc_per_node=8)
    submit(bench, "small")
    cancel(bench, "large")
    assert started(bench) == ["job", "small"]


def test_a_job_that_needs_more_nodes_than_there_are_stops_no_other() -> None:
    bench = Bench()
    submit(bench, "wide", min_nodes=2, max_nodes=2)
    submit(bench, "small")
    assert started(bench) == ["job", "small"]


def test_a_later_job_uses_a_node_that_is_too_small_for_the_earlier_one() -> None:
    bench = Bench()
    bench.hello("little", slots=2)
    submit(bench, "large", nproc_per_node=8)
    submit(bench, "small")
    assert started(bench) == ["job", "small"]
    assert {slot.node for slot in bench.core.jobs["small"].slots} == {"little"}


def test_a_running_job_is_restarted_while_another_one_waits() -> None:
    bench = Bench(policy="any-failed")
    bench.run(wrapped=False)
    submit(bench, "large", nproc_per_node=8)
    bench.exit(0, -9)
    bench.all_stopped()
    assert started(bench) == ["job"]


def test_a_command_that_starts_its_own_ranks_has_its_node_for_itself() -> None:
    bench = Bench()
    submit(bench, "command", nproc_per_node=1, env={"SEAMARK_COMMAND": "1"})
    assert started(bench) == ["job"]
    assert "waits for 1 node with no other job" in bench.core.jobs["command"].texts.sentence
    cancel(bench, "job")
    submit(bench, "small", nproc_per_node=1)
    assert started(bench) == ["command"]
