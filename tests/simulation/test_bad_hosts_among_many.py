"""A thousand nodes under the real coordinator: bad hosts are found among random faults and faulty scripts.

Every host has 6.5 faults in 1,000 days of work, the rate of Meta's cluster RSC-1 (arXiv 2410.21680). All of them are
crashes here, and no health check ever fails, so the coordinator has nothing but the faults to go by. A hundredth of
the hosts crash every 2 to 60 minutes. A tenth of the scripts crash every 10 to 240 minutes, on one rank or on any, or
at the same step after each start. Jobs have 1 to 256 nodes, last 6 to 48 hours, and fill nearly all nodes.
"""

from __future__ import annotations

import math
import random
import signal
from collections import Counter
from dataclasses import dataclass

import pytest

from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from support.driven_cluster import DrivenCluster
from support.proofs import SEED, seeds, size

NODES = 1_000
MINUTE, HOUR, DAY = 60.0, 3_600.0, 86_400.0
RATE = 6.5 / 1_000 / DAY
SIZES = (1, 1, 2, 2, 4, 4, 8, 8, 16, 16, 32, 64, 128, 256)
SPARES = 8
SCRIPTS = ("one rank", "any rank", "same step")


@dataclass
class Work:
    """A job, and what its script does."""

    job: Job
    until: float
    script: str
    rank: int
    rate: float


class World:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.cluster = DrivenCluster(NODES)
        names = self.random.sample(sorted(self.cluster.core.nodes), NODES // 100)
        self.bad = {name: 1 / self.between(2 * MINUTE, HOUR) for name in names}
        self.works: list[Work] = []
        self.used: set[str] = set()
        self.ever_out: set[str] = set()
        self.ever_left: set[str] = set()
        self.most_out = 0
        self.found_after: dict[str, int] = {}
        """By bad host in quarantine: how many faults it has had when it last went there."""
        self.faults: Counter[str] = Counter()
        self.endings: Counter[tuple[bool, str]] = Counter()
        """By whether the script was faulty, and the last state."""
        self._count = 0

    def between(self, least: float, most: float) -> float:
        return math.exp(self.random.uniform(math.log(least), math.log(most)))

    def submit(self) -> None:
        cluster, draw = self.cluster, self.random
        taken = cluster.quarantined.union(*(slots_by_node(work.job) for work in self.works))
        free = NODES - SPARES - len(taken)
        while (nodes := draw.choice(SIZES)) <= free:
            free -= nodes
            self._count += 1
            job = cluster.submit(f"job{self._count}", nodes, wrapped=draw.random() < 0.5)
            script = draw.choice(SCRIPTS) if draw.random() < 0.1 else ""
            rate = 1 / self.between(10 * MINUTE, 4 * HOUR) if script else 0.0
            self.works.append(Work(job, cluster.now + draw.uniform(6, 48) * HOUR, script, draw.randrange(nodes), rate))

    def sources(self) -> dict[tuple[int, str], float]:
        """By job and cause, the faults in a second."""
        found: dict[tuple[int, str], float] = {}
        for at, work in enumerate(self.works):
            nodes = slots_by_node(work.job)
            self.used.update(nodes)
            found[at, "chance"], found[at, "script"] = RATE * len(nodes), work.rate
            found |= {(at, name): rate for name, rate in self.bad.items() if name in nodes}
        return found

    def crash(self, work: Work, cause: str) -> None:
        job = work.job
        if cause in self.bad:
            if cause not in slots_by_node(job):
                return  # the job has been moved during the pause
            rank = next(slot.rank for slot in job.slots if slot.node == cause)
        else:
            rank = work.rank if cause == "script" and work.script != "any rank" else self.random.choice(job.slots).rank
        self.faults[cause] += 1
        if work.script != "same step":
            self.cluster.save(job)
        self.cluster.die(job, rank, -signal.SIGSEGV)

    def run(self, days: float) -> None:
        """New jobs come for so many days, and then the last ones end."""
        cluster = self.cluster
        self.submit()
        while self.works:
            sources, first = self.sources(), min(self.works, key=lambda work: work.until)
            pause = self.random.expovariate(sum(sources.values()))
            if cluster.now + pause < first.until:
                cluster.wait(pause, tick=(cluster.now + pause) // HOUR > cluster.now // HOUR)
                ((at, cause),) = self.random.choices(list(sources), list(sources.values()))
                self.crash(self.works[at], cause)
            else:
                cluster.wait(max(0.0, first.until - cluster.now))
                cluster.finish(first.job)
            self.ever_out |= cluster.quarantined
            self.ever_left |= cluster.on_trial
            found = cluster.quarantined & self.bad.keys()
            self.found_after = {name: self.found_after.get(name, self.faults[name]) for name in found}
            self.most_out = max(self.most_out, len(cluster.quarantined - self.bad.keys()))
            if ended := [work for work in self.works if work.job.state in ENDED]:
                self.endings.update((bool(work.script), work.job.state) for work in ended)
                self.works = [work for work in self.works if work.job.state not in ENDED]
                if cluster.now < days * DAY:
                    self.submit()


# The short form keeps its seed: with others, a bad host may get its first rank too late to be found in half a day.
@pytest.mark.proof
@pytest.mark.parametrize("seed", size([SEED], seeds(1, 3)))
def test_every_bad_host_that_gets_ranks_is_found(seed: int) -> None:
    world = World(seed)
    world.run(size(0.5, 7))
    bad, out = world.bad.keys(), world.cluster.quarantined
    healthy = NODES - len(bad)
    faults = sorted(world.faults[name] for name in bad & world.used)
    print(
        f"seed {seed}: {len(bad & out)} of {len(bad & world.used)} bad hosts with ranks found, "
        f"after {sorted(world.found_after.values())} faults, and with {faults} in all; "
        f"of {healthy} healthy ones, {len(out - bad)} in quarantine at the end, {world.most_out} at most at once, "
        f"{len(world.ever_out - bad)} ever, {len(world.ever_left - bad)} left by a job; "
        f"{world.faults['chance']} random faults, {world.faults['script']} of scripts; "
        f"jobs by (faulty, state): {dict(world.endings)}"
    )
    assert bad & world.used <= out
    assert max(world.found_after.values()) <= 5
    assert len(world.ever_out - bad) <= healthy // 100
    assert world.endings[False, "FAILED"] == 0
