"""The leading head is destroyed or cut off while jobs run: the standby leads, and the jobs notice only a pause.

``SEAMARK_SEED`` chooses the moments. The tests print what happened at each loss and cut, and how long it took until the
standby answered.
"""

from __future__ import annotations

import json
import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.network import Network, NoNamespaces
from support.heads import HOSTS, Heads, Job, Watch, heads
from support.machines import Machine, can_have_machines, wait
from support.proofs import SEED
from support.standalone import wait_for

# A thread of the test routes the packets. Beside other tests it falls behind, so that leases end and nodes are lost.
pytestmark = [pytest.mark.long, pytest.mark.chaos, pytest.mark.alone]

LOSSES = 50
MEDIAN = 3.0
"""Seconds until the standby answers."""
MOMENTS = ("calm", "fault", "submission", "completion")
WAYS = {"both ways": (True, True), "from it": (True, False), "to it": (False, True)}
"""By name: whether what the head sends is lost, and whether what it should hear is."""


class Work:
    """Two jobs and a run over shards, and what they have gone through."""

    def __init__(self, suite: Heads, watch: Watch, chance: random.Random) -> None:
        self.suite = suite
        self.watch = watch
        self.chance = chance
        self.jobs = [Job(suite, kind, kind) for kind in ("wrapped", "plain", "shards")]
        self.training, _, self.shards = self.jobs
        self.submitted: list[Job] = []
        self.check()

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        try:
            wait(what, condition, 60.0)
        except TimeoutError as error:
            had = {job.name: [len(job.starts(rank)) for rank in job.ranks] for job in self.jobs}
            expected = {job.name: job.expected for job in self.jobs}
            status = self.suite.nodes[0].seamark("status").stdout
            pytest.fail(f"{error}\nprocesses {had}\nexpected {expected}\n{status}\n{self.suite.logs()}", pytrace=False)

    def leaders(self) -> list[Machine]:
        """The heads that lead, once one does. On a busy machine a lease may expire without a fault."""
        return wait_for("a head to lead", self.suite.leaders)

    def hurt(self) -> Job:
        """Kills a rank of a job."""
        job = self.chance.choice(self.jobs)
        job.hurt(self.chance.choice(job.ranks))
        return job

    def recover(self) -> float:
        """Kills a rank; returns the seconds until its job works again."""
        at = time.monotonic()
        job = self.hurt()
        self.wait(f"{job.name} to recover", job.works)
        return time.monotonic() - at

    def come_to(self, moment: str) -> None:
        """Waits for a moment of this kind, and for a random time after it."""
        if moment == "calm":
            time.sleep(self.chance.uniform(0.0, 1.0))
        elif moment == "fault":
            self.hurt()
            time.sleep(self.chance.uniform(0.0, 0.5))
        elif moment == "submission":
            self.submitted.append(Job(self.suite, f"more-{time.monotonic_ns()}", "once"))
            time.sleep(self.chance.uniform(0.0, 1.5))
        else:
            before = len(self.shards.reports(0))
            self.wait("a completion", lambda: len(self.shards.reports(0)) > before)
            time.sleep(self.chance.uniform(0.0, 0.005))

    def check(self) -> None:
        """All jobs work, each rank in the process that it should have, and what was submitted is done once."""
        since = time.monotonic()
        self.wait("all jobs to work", lambda: all(job.works(since) for job in self.jobs))
        for job in self.submitted:
            assert job.finish() == 0, job.text() + self.suite.logs()
            assert [len(job.starts(rank)) for rank in job.ranks] == job.expected
            job.close()
        self.submitted.clear()

    def end(self) -> None:
        """The jobs succeed, and the suite has each acknowledged completion once."""
        for job in self.jobs[:-1]:
            (job.out / "finish").touch()
            assert job.finish() == 0, job.text() + self.suite.logs()
        self.suite.nodes[0].seamark("cancel", self.shards.name)
        self.shards.finish()
        self._check_completions()
        self._check_iterations()
        assert self.watch.found == set()
        assert self.watch.looks > 0

    def _check_completions(self) -> None:
        (dataset,) = json.loads(self.suite.nodes[0].seamark("manifest", self.shards.name).stdout)["datasets"]
        done = {one["shard"]: one["lease_id"] for one in dataset["shards"] if one["state"] == "DONE"}
        reports = [report for rank in self.shards.ranks for report in self.shards.reports(rank)]
        acknowledged = [(report["shard"], report["lease"]) for report in reports if report["event"] == "completed"]
        assert [shard for shard, count in Counter(shard for shard, _ in acknowledged).items() if count > 1] == []
        assert [one for one in acknowledged if done.get(one[0]) != one[1]] == [], "acknowledged, and lost"
        # A process may be killed between the acknowledgement and its own record.
        assert len(done) - len(acknowledged) <= sum(self.shards.expected)
        print(f"{len(acknowledged)} acknowledged completions, each of them once")

    def _check_iterations(self) -> None:
        steps = [step for rank in self.training.ranks for step in self.training.reports(rank) if "iteration" in step]
        processes = {(step["iteration"], step["rank"], step["pid"]) for step in steps}
        places = {(iteration, rank) for iteration, rank, _ in processes}
        assert len(places) == len(processes), "a rank had two processes in an iteration"


@pytest.fixture
def work(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Work]:
    """Jobs on a suite with two heads."""
    if why := can_have_machines():
        pytest.skip(why)
    home = tmp_path_factory.mktemp("h")
    chance = random.Random(SEED)
    with running(home, chance) as suite, Watch(home / "nodes") as watch:
        yield Work(suite, watch, chance)


@contextmanager
def running(home: Path, chance: random.Random) -> Iterator[Heads]:
    try:
        network = Network(HOSTS, chance.randrange(1 << 30))
    except (NoNamespaces, OSError) as error:
        pytest.skip(f"needs network namespaces and TUN devices: {error}")
    with network, heads(home, network) as suite:
        yield suite


def lose_a_head(work: Work, moment: str) -> float:
    """Destroys the host that leads at this moment, and brings it back; returns the seconds until the other answers."""
    suite = work.suite
    work.come_to(moment)
    lost = work.chance.choice(work.leaders())
    answered = suite.lose(lost)
    work.check()
    recovered = work.recover()
    suite.bring_back(lost, empty=work.chance.random() < 0.5)
    suite.wait_for_standby()
    work.check()
    print(f"{lost.name} lost ({moment}): an answer after {answered:.2f} s, the next fault took {recovered:.2f} s")
    return answered


def cut_a_head(work: Work, peer: str, way: str) -> float:
    """Cuts the leading host off from its database or from all nodes; returns the seconds until the other answers."""
    suite = work.suite
    head = work.chance.choice(work.leaders())
    others = [suite.database] if peer == "database" else [node.host for node in suite.nodes]
    sends, hears = WAYS[way]
    at = time.monotonic()
    suite.network.cut(head.host, others, sends=sends, hears=hears)
    work.wait("the other head to lead", lambda: len(set(suite.leaders()) - {head}) == len(set(suite.leaders())) > 0)
    answered = float(suite.ask()["at"]) - at
    work.check()
    recovered = work.recover()
    suite.network.mend()
    suite.wait_for_standby()
    work.check()
    print(f"{head.name} and {peer} cut {way}: an answer after {answered:.2f} s, the next fault took {recovered:.2f} s")
    return answered


def cut_a_node(work: Work, way: str) -> None:
    """Cuts the leading host off from one node, which the other nodes reach: nothing happens to its ranks."""
    suite = work.suite
    node = work.chance.choice(suite.nodes[1:])
    sends, hears = WAYS[way]
    for head in set(work.leaders()):
        suite.network.cut(head.host, [node.host], sends=sends, hears=hears)
    work.wait("the lighthouse to say so", lambda: f"node {node.name}: cut off" in str(suite.ask()["problems"]))
    since = time.monotonic()
    # A rank there gets no more shards, but nothing keeps the other jobs from their work.
    work.wait("the other jobs to work", lambda: all(job.works(since) for job in work.jobs[:-1]))
    work.hurt()
    suite.network.mend()
    suite.wait_for_standby()
    work.check()
    recovered = work.recover()
    print(f"node {node.name} cut {way}: the jobs went on, and the next fault took {recovered:.2f} s")


@pytest.mark.timeout(300 + 60 * LOSSES)
def test_heads_are_lost_at_random_moments(work: Work) -> None:
    times = [lose_a_head(work, work.chance.choice(MOMENTS)) for _ in range(LOSSES)]
    work.end()
    median = statistics.median(times)
    print(f"{LOSSES} lost heads: the standby answered after {median:.2f} s (median), at most {max(times):.2f} s")
    assert median < MEDIAN


@pytest.mark.timeout(900)
def test_heads_are_cut_off(work: Work) -> None:
    times = [cut_a_head(work, peer, way) for peer in ("database", "nodes") for way in WAYS]
    for way in WAYS:
        cut_a_node(work, way)
    work.end()
    median = statistics.median(times)
    print(f"{len(times)} cuts: the standby answered after {median:.2f} s (median), at most {max(times):.2f} s")
    assert median < MEDIAN
