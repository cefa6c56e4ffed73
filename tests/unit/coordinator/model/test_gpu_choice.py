"""Which GPUs the coordinator gives to each job, and what it says about them."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    Acknowledged,
    GpuUse,
    NodeGpus,
    NodeHello,
    NodeLeft,
    Roster,
    StopJob,
    StoreAddress,
    StoreReady,
    SubmitJob,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.json_records import from_json, to_json
from seamarkd.config.slots import AMD_VARIABLES, CUDA_VARIABLE
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.jobs.record import JobRecord, record
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.nodes.gpus import CURE, choose
from seamarkd.coordinator.model.nodes.placement import leaves_the_choice
from support import copied_jobs
from support.job_specs import job_spec
from support.restored_head import Head, sent
from support.statuses import drawn, lighthouse


@pytest.mark.parametrize(
    ("offered", "count", "ranks", "before", "chosen"),
    [
        ("3210", 2, {}, "", "32"),
        ("3210", 2, {"3": 1, "2": 1}, "", "10"),
        ("3210", 2, {"2": 1}, "", "31"),
        ("3210", 2, {"9": 1}, "", "32"),
        ("3210", 2, {}, "10", "10"),
        ("3210", 2, {}, "09", "30"),
        ("3210", 2, {"1": 1}, "10", "30"),
        ("3210", 2, {"3": 2, "2": 1, "1": 1}, "", "20"),
        ("32", 3, {"3": 1}, "", "32"),
        ("", 1, {}, "", ""),
    ],
)
def test_a_job_gets_the_gpus_with_the_fewest_ranks(
    offered: str, count: int, ranks: dict[str, int], before: str, chosen: str
) -> None:
    assert choose(list(offered), count, ranks, list(before)) == list(chosen)


@pytest.mark.parametrize(
    ("env", "amd", "leaves"),
    [
        ({}, False, True),
        ({CUDA_VARIABLE: "2, 3"}, False, True),
        ({CUDA_VARIABLE: "3,2"}, False, False),
        ({CUDA_VARIABLE: "2"}, False, False),
        ({CUDA_VARIABLE: ""}, False, False),
        ({"ROCR_VISIBLE_DEVICES": "0"}, False, True),
        ({"ROCR_VISIBLE_DEVICES": "0"}, True, False),
        ({"HIP_VISIBLE_DEVICES": "2,3", CUDA_VARIABLE: "0"}, True, True),
    ],
)
def test_a_job_that_sets_a_different_gpu_list_than_its_node_chooses_its_own_gpus(
    env: dict[str, str], amd: bool, leaves: bool
) -> None:
    assert leaves_the_choice(env, NodeGpus(["2", "3"], list(AMD_VARIABLES) if amd else [CUDA_VARIABLE])) is leaves


class Suite:
    """A coordinator, and agents that do what it asks."""

    def __init__(self, *records: JobRecord) -> None:
        self.core = Coordinator(1)
        self.core.restore(0.0, [(stored, []) for stored in records])

    def node(self, name: str, gpus: str | None, *, user: str = "", slots: int = 8, held: str = "") -> None:
        known = NodeGpus(list(gpus), [CUDA_VARIABLE], list(held)) if gpus is not None else None
        self.core.handle(0.0, name.encode(), NodeHello(name, "i", "tcp://h:1", slots, "seamark", gpus=known), user)

    def run(self, name: str, ranks: int, *, user: str = "", **changes: Any) -> list[Roster]:
        """Starts a job, and returns the rosters that its nodes get."""
        spec = job_spec(name, nproc_per_node=ranks, **changes)
        self.core.handle(0.0, b"person", SubmitJob(1, spec, name), user)
        job = self.core.jobs[name]
        self.core.handle(0.0, b"", StoreReady(job.ranks.request, name, "h", 2, StoreAddress("h", 4, "s")))
        rosters = sent(self.core.from_lighthouse(0.0, Acknowledged(job.ranks.roster_request)), Roster)
        for slot in job.slots:
            self.core.handle(0.0, b"", WorkerStarted(0, name, 0, slot.member, slot.member, 9, 0.0, "", slot.node))
        return rosters

    def cancel(self, name: str) -> None:
        self.core.handle(0.0, b"person", StopJob(1, name, "enough"))
        self.stopped(name)

    def stopped(self, name: str) -> None:
        job = self.core.jobs[name]
        for node in sorted(job.ranks.nodes_to_stop):
            self.core.handle(0.0, node.encode(), WorkersStopped(job.ranks.request, name, job.generation))

    def gpus(self, name: str) -> str:
        """Node and GPU of each rank."""
        return " ".join(use.node + use.gpu for use in self.core.status(0.0, 1).gpus if use.job == name)

    def notice(self, name: str) -> str:
        return status(self.core.jobs[name], 0.0).notice


def test_jobs_get_different_gpus_and_leave_them_to_the_next_one() -> None:
    suite = Suite()
    suite.node("a", "7531")
    assert [roster.gpus for roster in suite.run("x", 1)] == [{"a": ["7"]}]
    suite.run("y", 2)
    suite.cancel("x")
    suite.run("z", 2)
    assert [suite.gpus(name) for name in "xyz"] == ["", "a5 a3", "a7 a1"]
    assert suite.notice("z") == ""


def test_the_users_of_a_shared_suite_get_different_gpus_of_their_host() -> None:
    suite = Suite()
    suite.node("a", "0123")
    suite.node("u", "0123", user="u")
    suite.node("v", "123", user="v")
    suite.run("x", 2, user="u")
    suite.run("y", 1, user="v")
    suite.run("z", 1)
    assert [suite.gpus(name) for name in "xyz"] == ["u0 u1", "v2", "a3"]
    assert [node.free_gpus for node in suite.core.status(0.0, 1).nodes] == [[], [], []]


def test_gpus_that_a_job_has_named_itself_are_not_given_to_others() -> None:
    suite = Suite()
    suite.node("a", "0123")
    assert [roster.gpus for roster in suite.run("x", 2, env={CUDA_VARIABLE: "2,0"})] == [{}]
    suite.run("none", 2, env={CUDA_VARIABLE: "-1"})
    suite.run("y", 2)
    assert [suite.gpus(name) for name in ("x", "none", "y")] == ["a2 a0", "", "a1 a3"]


def test_jobs_that_share_a_gpu_are_told_so_for_as_long_as_they_do() -> None:
    suite = Suite()
    suite.node("a", "012")
    suite.run("x", 2)
    suite.run("y", 2)
    assert suite.notice("y") == f"shares GPU 0 of a with x: {CURE}"
    suite.core.tick(0.0)
    assert suite.notice("x") == f"shares GPU 0 of a with y: {CURE}"
    suite.cancel("x")
    suite.core.tick(0.0)
    assert suite.notice("y") == ""


def test_jobs_avoid_the_gpus_of_other_programs_and_wait_for_free_ones() -> None:
    suite = Suite()
    suite.node("a", "01", slots=2, held="0")
    suite.node("b", "01", slots=2)
    suite.run("x", 2)
    suite.run("y", 1)
    suite.run("z", 1)
    assert [suite.gpus(name) for name in "xyz"] == ["b0 b1", "a1", ""]
    assert suite.core.jobs["z"].texts.sentence.endswith("other programs hold GPU 0 of a")
    assert "a 0 (other programs)" in " ".join(drawn(suite.core.status(0.0, 1), lighthouse()).split())
    suite.node("a", "01", slots=2)
    assert suite.gpus("z") == "a0"


@pytest.mark.parametrize(("ranks", "env", "gpus"), [(2, {}, "a0 a1"), (1, {CUDA_VARIABLE: "0"}, "a0")])
def test_a_job_runs_beside_another_program_if_it_needs_or_names_that_gpu(
    ranks: int, env: dict[str, str], gpus: str
) -> None:
    suite = Suite()
    suite.node("a", "01", slots=2, held="0")
    suite.run("x", ranks, env=env)
    assert suite.gpus("x") == gpus


def test_a_restart_of_all_ranks_keeps_the_gpus() -> None:
    suite = Suite()
    suite.node("a", "0123")
    suite.run("x", 2)
    suite.run("y", 2, policy="min-healthy")
    suite.cancel("x")
    suite.core.handle(0.0, b"a", NodeLeft("y", "a"))
    suite.stopped("y")
    suite.core.tick(suite.core.jobs["y"].restart.at)
    assert (suite.core.jobs["y"].state, suite.gpus("y")) == ("STARTING", "a2 a3")


def test_a_job_that_grows_or_moves_gets_free_gpus_there_and_keeps_the_others() -> None:
    suite = Suite()
    suite.node("a", "0123")
    suite.run("first", 1)
    suite.run("x", 2, max_nodes=2)
    suite.cancel("first")
    suite.core.handle(0.0, b"a", WorkerRegistered("x", "x/0", "x/0"))
    suite.node("b", "4567")
    assert suite.gpus("x") == "a1 a2 b4 b5"
    suite.node("c", "89")
    suite.core.nodes["b"].draining = "repair"
    suite.core.handle(0.0, b"b", NodeLeft("x", "b"))
    assert suite.gpus("x") == "a1 a2 c8 c9"
    assert ["".join(node.free_gpus) for node in suite.core.status(0.0, 1).nodes] == ["03", "4567", ""]


def test_gpu_assignments_survive_a_coordinator_restart() -> None:
    before = Suite()
    before.node("a", "4567")
    before.run("x", 2)
    suite = Suite(from_json(to_json(record(before.core.jobs["x"])), JobRecord))
    suite.node("a", "4567")
    suite.run("y", 2)
    assert [suite.gpus(name) for name in "xy"] == ["a4 a5", "a6 a7"]


def test_a_restored_coordinator_learns_the_gpus_from_the_nodes() -> None:
    head = Head(copied_jobs.record(gpus={"b": ["0"]}))
    head.hello("a", copied_jobs.roster("job/0"))
    head.hello("b", replace(copied_jobs.roster("job/1"), gpus={"b": ["6"]}))
    expected = [GpuUse("b", "6", "job", 1)]
    assert head.core.status(head.now, 1).gpus == expected, "no other job gets it while this one is undecided"
    head.pass_time()
    assert head.core.jobs["job"].places.gpus == {"b": ["6"]}
    assert head.core.status(head.now, 1).gpus == expected


def test_status_shows_the_gpus_of_each_job_and_the_free_ones() -> None:
    suite = Suite()
    suite.node("n", "2468")
    suite.run("x", 2)
    suite.run("y", 1)
    lines = [line.split() for line in drawn(suite.core.status(0.0, 1), lighthouse()).splitlines()]
    at = lines.index(["node", "GPUs", "job", "ranks"])
    assert lines[at + 1 : at + 4] == [["n", "2,4", "x", "0,1"], ["n", "6", "y", "0"], ["n", "8", "(free)"]]
