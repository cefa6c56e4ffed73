"""Which jobs are paused for one with a higher priority, and how they are shown and resumed."""

from __future__ import annotations

import pytest

from seamark._base.environment import COMMAND
from seamark._protocol.messages import (
    NOT_PROTECTED,
    Acknowledged,
    Beat,
    JobProgress,
    NodeHello,
    Note,
    RankReport,
    Refused,
    SaveReport,
    StopJob,
    StopWorkers,
    StoreAddress,
    StoreReady,
    SubmitJob,
    TrainingReport,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.jobs.record import JobRecord, record
from seamarkd.coordinator.model.nodes.priorities import Holder, choose
from seamarkd.web.overview import overview
from support.job_specs import job_spec
from support.restored_head import sent
from support.statuses import drawn, lighthouse


def holder(name, nodes, priority=0, state_bytes=0):
    return Holder(name, priority, {node: nodes.count(node) for node in nodes}, state_bytes)


@pytest.mark.parametrize(
    ("lacks", "nodes", "holders", "chosen"),
    [
        ({"a": 0, "b": 1}, 1, [holder("x", "b")], ""),
        ({"a": 2}, 1, [holder("x", "a"), holder("y", "b")], ""),
        ({"a": 2}, 1, [holder("x", "a"), holder("y", "a"), holder("z", "aaaa")], "z"),
        ({"a": 1}, 1, [holder("x", "aa"), holder("y", "ab"), holder("z", "a")], "z"),
        ({"a": 1}, 1, [holder("x", "a", state_bytes=9), holder("y", "a", state_bytes=1)], "y"),
        ({"a": 1}, 1, [holder("x", "a"), holder("y", "a")], "x"),
        ({"a": 6}, 1, [holder("x", "aaaa"), holder("y", "aaa"), holder("z", "aaa")], "yz"),
        ({"a": 2}, 1, [holder("x", "aa", priority=1), holder("y", "a"), holder("z", "a")], "yz"),
        ({"a": 2}, 1, [holder("x", "a", priority=1), holder("y", "a", priority=1), holder("z", "a")], "xz"),
        (dict.fromkeys("abcd", 1), 2, [holder("x", "a"), holder("y", "b"), holder("z", "ccdd")], "z"),
        ({"a": 0, "b": 1, "c": 1}, 2, [holder("x", "b"), holder("y", "cc")], "x"),
    ],
)
def test_the_lowest_then_the_fewest_then_the_cheapest_jobs_make_room(lacks, nodes, holders, chosen):
    assert "".join(job.name for job in choose(lacks, nodes, holders)) == chosen


def test_no_room_is_made_on_nodes_that_can_not_reach_each_other():
    holders = [holder("x", "b"), holder("y", "cc")]
    assert choose({"a": 0, "b": 1, "c": 1}, 2, holders, {("a", "b")}) == (holders[1],)


def test_among_many_jobs_those_of_the_node_that_lacks_least_are_taken():
    lacks = {f"n{number}": 8 - 2 * (number == 17) for number in range(40)}
    holders = [Holder(f"{node}-{number}", 0, {node: 1}) for node, count in lacks.items() for number in range(count)]
    assert [job.slots for job in choose(lacks, 1, holders)] == [{"n17": 1}] * 6


class Lab:
    """A coordinator whose nodes have two slots each."""

    def __init__(self, nodes="a"):
        self.core = Coordinator(1)
        self.now = 1.0
        self.nodes = nodes
        self.register()

    def register(self):
        for node in self.nodes:
            self.send(NodeHello(node, "i", "tcp://h:1", 2), node)

    def send(self, message, route="user", guest=""):
        return self.core.handle(self.now, route.encode(), message, guest)

    def wait(self, seconds):
        self.now += seconds
        for node in self.nodes:
            self.send(Beat(node, "i", 1), node)
        return self.core.tick(self.now)

    def submit(self, name, guest="", **changes):
        self.now += 0.01
        return self.send(SubmitJob(1, job_spec(name, **{"nproc_per_node": 2} | changes), name), guest=guest)

    def train(self, name, directory="/run", step_seconds=1.0, **changes):
        self.submit(name, **changes)
        job = self.core.jobs[name]
        self.send(StoreReady(job.ranks.request, name, "h", 2, StoreAddress("h", 4, "s")))
        self.core.from_lighthouse(self.now, Acknowledged(job.ranks.roster_request))
        for slot in job.slots:
            self.send(WorkerStarted(0, name, 0, slot.member, slot.member, 9, 0.0, "", slot.node))
        if directory is not None:
            self.report(name, TrainingReport(directory))
        for step in (1, 2):
            self.wait(step_seconds)
            steps = {slot.member: step for slot in job.slots}
            self.send(JobProgress(name, steps, {}, committed=steps, tracked=directory is not None))

    def report(self, name, report):
        self.send(RankReport(name, f"{name}/0", f"{name}/0", report))

    def stopped(self, name):
        job = self.core.jobs[name]
        for node in sorted(job.ranks.nodes_to_stop):
            self.send(WorkersStopped(job.ranks.request, name, 0), node)

    def cancel(self, name):
        self.send(StopJob(1, name, "enough"))
        self.stopped(name)

    def restart(self):
        records = [(from_json(to_json(record(job)), JobRecord), []) for job in self.core.jobs.values()]
        self.core = Coordinator(2)
        self.core.restore(self.now, records)
        self.register()

    def state(self, name):
        return self.core.jobs[name].state

    def nodes_of(self, name):
        return "".join(dict.fromkeys(slot.node for slot in self.core.jobs[name].slots))


def test_the_urgent_job_gets_the_slots_once_the_lower_one_has_saved():
    lab = Lab()
    lab.train("low", max_restarts=0)
    lab.submit("later")
    (order,) = sent(lab.submit("urgent", priority=5), StopWorkers)
    assert (order.job, order.final, order.no_save) == ("low", True, False)
    assert lab.state("urgent") == "PENDING"
    lab.stopped("low")
    assert lab.state("urgent") == "STARTING"

    status = lab.core.status(lab.now, 1)
    text = " ".join(drawn(status, lighthouse()).split())
    assert "5 starting" in text
    assert "paused for urgent; waits" in text
    assert "dead" not in text
    page = overview(status, "no lighthouse", [])
    assert {(job.name, job.state, job.priority) for job in page.jobs} >= {
        ("low", "paused", 0),
        ("urgent", "starting", 5),
    }
    assert not [problem for problem in page.problems if problem.job]

    lab.cancel("urgent")
    assert (lab.state("low"), lab.state("later")) == ("STARTING", "PENDING")
    assert not any(lab.core.cluster.counts.faults.values())


@pytest.mark.parametrize(
    ("directory", "report"),
    [
        (None, None),
        ("", None),
        ("/run", TrainingReport("/run", may_fall=True)),
        ("/run", SaveReport("/run", 2, "the disk is full")),
        ("/run", Note("no snapshots from now on", NOT_PROTECTED)),
    ],
)
def test_a_job_that_would_lose_steps_is_not_paused(directory, report):
    lab = Lab()
    lab.train("low", directory)
    if report:
        lab.report("low", report)
    lab.submit("urgent", priority=5)
    assert lab.state("low") == "RUNNING"


def test_a_job_is_paused_only_inside_of_its_loop():
    lab = Lab()
    lab.train("low")
    lab.send(JobProgress("low", {"low/0": 2}, {}, between_loops=True))
    lab.submit("urgent", priority=5)
    assert lab.state("low") == "RUNNING"
    lab.send(JobProgress("low", {"low/0": 3}, {}))
    lab.wait(1)
    assert lab.state("low") == "STOPPING"


def test_a_job_with_slow_steps_keeps_its_slots_until_it_has_saved_also_under_a_new_coordinator():
    lab = Lab()
    lab.train("low", step_seconds=500.0)
    (order,) = sent(lab.submit("urgent", priority=5), StopWorkers)
    assert order.grace == 30 + 3 * 500
    lab.restart()
    lab.wait(1_500)
    assert (lab.state("low"), lab.state("urgent")) == ("STOPPING", "PENDING")


@pytest.mark.parametrize(("directory", "moves"), [("/run", False), ("s3://bucket/run", True)])
def test_a_paused_job_moves_only_if_its_state_is_in_a_bucket(directory, moves):
    lab = Lab("ab")
    lab.train("low", directory)
    lab.train("other", None)
    lab.submit("urgent", priority=5)
    lab.stopped("low")
    lab.cancel("other")
    assert lab.nodes_of("low") == ("b" if moves else "")


def test_a_paused_job_moves_if_its_node_is_lost():
    lab = Lab("ab")
    lab.train("low")
    lab.train("other", None)
    lab.submit("urgent", priority=5)
    lab.stopped("low")
    lab.cancel("other")
    lab.nodes = "b"
    lab.wait(11)
    assert lab.nodes_of("low") == "b"


def test_a_paused_elastic_job_waits_for_all_nodes_that_have_its_files():
    lab = Lab("ab")
    lab.train("low", max_nodes=2)
    lab.submit("urgent", priority=5)
    lab.stopped("low")
    assert lab.state("low") == "PENDING"
    lab.cancel("urgent")
    assert lab.nodes_of("low") == "ab"


def test_a_command_that_starts_its_own_ranks_pauses_all_jobs_of_a_node():
    lab = Lab()
    lab.train("x", nproc_per_node=1)
    lab.train("y", nproc_per_node=1)
    lab.submit("urgent", priority=5, nproc_per_node=1, env={COMMAND: "1"})
    assert (lab.state("x"), lab.state("y")) == ("STOPPING", "STOPPING")


@pytest.mark.parametrize("has_stopped", [False, True])
def test_a_job_can_be_cancelled_in_its_pause(has_stopped):
    lab = Lab()
    lab.train("low")
    lab.submit("urgent", priority=5)
    if has_stopped:
        lab.stopped("low")
    lab.cancel("low")
    assert (lab.state("low"), lab.state("urgent")) == ("CANCELLED", "STARTING")


def test_a_guest_can_not_go_before_other_users():
    lab = Lab()
    lab.send(NodeHello("guest", "i", "tcp://h:1", 2), "guest", guest="guest")
    (refusal,) = sent(lab.submit("urgent", guest="guest", priority=1), Refused)
    assert "only the owner" in refusal.reason
