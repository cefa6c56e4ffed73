"""What the coordinator does with the agents' reports of stalled ranks, on a simulated clock."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import (
    ELSEWHERE,
    IN_COLLECTIVE,
    Acknowledged,
    Beat,
    JobProgress,
    NodeHello,
    ProbeNodes,
    Stall,
    StopWorkers,
    StoreReady,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.model.jobs.status import status
from support.coordinator_bench import STORE, Bench


class TwoNodes(Bench):
    def __init__(self):
        super().__init__(2, min_nodes=2, max_nodes=2, nproc_per_node=1)
        self.steps = [5, 5]
        self.start()

    def start(self):
        self.send(StoreReady(self.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
        self.core.from_lighthouse(self.now, Acknowledged(self.job.ranks.roster_request))
        for rank in range(2):
            process = self.job.generation, f"job/{rank}", f"g{self.job.generation}r{rank}", 100 + rank
            started = WorkerStarted(0, "job", *process, 0.0, "", f"n{rank}")
            self.send(started, f"n{rank}".encode())

    def hello(self, node="n0", slots=1):
        self.send(NodeHello(node, "i", f"tcp://{node}:1", slots, "seamark"), node.encode())

    def stall(self, seconds, *activities):
        """Reports stalls every second, until the job stops running. Returns for how long, and the last messages."""
        for second in range(1, seconds + 1):
            self.now += 1.0
            for rank, activity in enumerate(activities):
                member, stall = f"job/{rank}", Stall(rank, activity, second, second, "train.py:7", 60.0, 600.0, 3600.0)
                self.send(Beat(f"n{rank}", "i", 0), f"n{rank}".encode())
                self.send(JobProgress("job", {member: self.steps[rank]}, {}, tracked=True, stalls={member: [stall]}))
            sent = [effect.message for effect in self.core.tick(self.now) if isinstance(effect, Send)]
            if self.job.state != "RUNNING":
                break
        return second, sent


@pytest.mark.parametrize(("activity", "timeout"), [(IN_COLLECTIVE, 60), (ELSEWHERE, 600)])
def test_a_hang_restarts_the_job_asks_for_stacks_and_probes_the_links(activity, timeout):
    bench = TwoNodes()
    seconds, sent = bench.stall(1_000, IN_COLLECTIVE, activity)
    assert (seconds, bench.job.state, bench.job.process_restarts) == (timeout, "RESTARTING", 1)
    assert [order.hangs for order in sent if isinstance(order, StopWorkers)] == [True, True]
    assert any(isinstance(message, ProbeNodes) for message in sent)
    assert bench.job.incidents.incidents[0].failures[0].cause.kind == "hang"


@pytest.mark.parametrize(("before", "after"), [([6, 5], [6, 0]), ([5, 6], [0, 6]), ([6, 5], [6, 5])])
def test_a_slow_step_gets_more_time_whichever_node_has_reported_last(before, after):
    bench = TwoNodes()
    bench.steps = before
    assert bench.stall(1_000, ELSEWHERE, ELSEWHERE)[0] == 600
    for node in (b"n0", b"n1"):
        bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), node)
    bench.start()
    bench.steps = after
    assert bench.stall(1_000, ELSEWHERE, ELSEWHERE)[0] == 1_000
    assert (bench.job.state, bench.job.generation) == ("RUNNING", 1)


def test_the_status_has_the_wait_until_the_rank_continues():
    bench = TwoNodes()
    bench.stall(75, IN_COLLECTIVE, ELSEWHERE)
    wait = status(bench.job, bench.now).wait
    assert (wait.text, wait.restarts_in) == ("rank 1 waits at train.py:7", 525.0)
    bench.send(JobProgress("job", {"job/1": 6}, {}, tracked=True))
    bench.core.tick(bench.now)
    assert status(bench.job, bench.now).wait is None
    assert bench.job.incidents.count == 0
