"""A job outside the wrapper waits for a silent host, and acts at once on evidence."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    IN_COLLECTIVE,
    Acknowledged,
    Beat,
    BeatAnswer,
    ForgetNode,
    JobProgress,
    KeepWarm,
    NodeHello,
    NodeLeft,
    SnapshotReport,
    Stall,
    StopJob,
    StopWorkers,
    StoreReady,
    WarmReport,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.cli.run.progress import Returns
from seamarkd.coordinator.model.jobs.status import status
from support.coordinator_bench import STORE, Bench, lost_node, restarted


class Hosts(Bench):
    """A job with a rank on each of the nodes ``n0`` and ``n1``, whose agents beat unless they are ``silent``."""

    def __init__(self, *, snapshots: bool = True, runs: bool = True, timeout: str = "", **changes: Any) -> None:
        self.silent: set[str] = set()
        self.names = ["n0", "n1"]
        self._events = count(1)
        env = {"SEAMARK_HOST_TIMEOUT": timeout}
        super().__init__(2, **{"min_nodes": 2, "max_nodes": 2, "nproc_per_node": 1, "env": env} | changes)
        if runs:
            self.send(StoreReady(self.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
            self.core.from_lighthouse(self.now, Acknowledged(self.job.ranks.roster_request))
            for rank in range(2):
                self.report_worker(rank)
            self.send(JobProgress("job", {"job/0": 5}, {}, tracked=snapshots))
        self.wait(1)

    def hello(self, node: str = "n0", slots: int = 1, *, agent: str = "", draining: str = "") -> None:
        self.send(NodeHello(node, "i", f"tcp://{node}:1", slots, "seamark", draining), (agent or node).encode())

    def report_worker(self, rank: int) -> None:
        started = WorkerStarted(0, "job", 0, f"job/{rank}", f"g0r{rank}", 100 + rank, 0.0, "", f"n{rank}")
        self.send(started, f"n{rank}".encode())

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1.0
            for node in (node for node in self.names if node not in self.silent):
                self.send(Beat(node, "i", 0), node.encode())
            self.said = self.core.tick(self.now)

    def cut(self, rank: int = 1, evidence: str = "") -> None:
        """The node of this rank falls silent, and the lighthouse reports that."""
        self.silent.add(f"n{rank}")
        event = lost_node(f"n{rank}", rank, next(self._events))
        cause = event.failure.cause
        if evidence:
            cause = replace(cause, text=cause.text + evidence, code=cause_codes.OTHER)
        self.said = self.core.from_lighthouse(self.now, replace(event, failure=replace(event.failure, cause=cause)))

    def mend(self) -> None:
        self.silent.clear()
        self.wait(1)

    def seconds_until_restart(self, most: int = 1_000) -> int | None:
        for seconds in range(most):
            if self.job.state == "RESTARTING":
                return seconds
            self.wait(1)
        return None

    def causes(self) -> list[str]:
        return [failure.cause.text for incident in self.job.incidents.incidents for failure in incident.failures]


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, 30),
        ({"snapshots": False}, 600),
        ({"policy": "any-failed"}, 30),
        ({"policy": "min-healthy"}, 30),
        ({"timeout": "7"}, 7),
        ({"timeout": "7", "snapshots": False}, 7),
        ({"timeout": "0.1"}, 0),
        ({"timeout": "none"}, None),
        ({"timeout": "soon"}, 30),
    ],
)
def test_a_host_that_stays_silent_is_lost_after_the_timeout(options: dict[str, Any], seconds: int | None) -> None:
    hosts = Hosts(**options)
    hosts.cut()
    assert hosts.seconds_until_restart() == seconds
    if seconds is not None:
        assert (hosts.job.texts.sentence.partition(";")[0], hosts.causes()) == ("node n1 is lost", ["node n1 is gone"])
        assert hosts.job.ranks.nodes_to_stop == {"n0"}
        assert sum(hosts.core.history.records["n1"].faults.values()) == 1


def test_a_job_without_memory_for_snapshots_waits_ten_minutes() -> None:
    hosts = Hosts()
    hosts.send(JobProgress("job", {"job/0": 6}, {}, snapshots=SnapshotReport(6, has_room=False)))
    hosts.cut()
    assert hosts.seconds_until_restart() == 600


@pytest.mark.parametrize("rank", [0, 1], ids=["with the store", "without the store"])
def test_a_blip_leaves_no_trace_and_a_later_loss_is_handled(rank: int) -> None:
    hosts, returns = Hosts(), Returns()
    hosts.cut(rank)
    hosts.wait(25)
    waiting = status(hosts.job, hosts.now)
    assert waiting.wait is not None
    assert (waiting.wait.text, waiting.wait.restarts_in) == (f"node n{rank} is silent", 4.5)
    assert hosts.core.history.records[f"n{rank}"].reason == "sends no heartbeat; job job waits for it"
    assert returns.take(waiting) == ""
    hosts.mend()
    assert returns.take(status(hosts.job, hosts.now)) == f"node n{rank} is back; the job continues without a restart"
    hosts.wait(60)
    job, record = hosts.job, hosts.core.history.records[f"n{rank}"]
    assert (job.state, job.texts.sentence, job.incidents.count, job.tcp_store.next_node) == ("RUNNING", "runs", 0, "")
    assert (record.state, record.reason, record.faults, job.network.suspected_nodes) == ("up", "", {}, {})
    hosts.cut(rank)
    returns.take(status(hosts.job, hosts.now))
    assert hosts.seconds_until_restart() == 30
    assert returns.take(status(hosts.job, hosts.now)) == ""


def test_a_host_is_not_back_if_a_restart_has_begun_during_the_wait() -> None:
    hosts, returns = Hosts(), Returns()
    hosts.cut()
    hosts.wait(5)
    waiting = status(hosts.job, hosts.now)
    restarted = replace(waiting, generation=1, incidents=1)
    assert [*map(returns.take, (waiting, restarted, replace(restarted, wait=None)))] == ["", "", ""]


def test_a_host_that_falls_silent_again_before_the_lighthouse_knows_it_is_not_overlooked() -> None:
    hosts = Hosts()
    hosts.cut()
    hosts.wait(5)
    hosts.mend()
    hosts.silent.add("n1")
    assert hosts.seconds_until_restart() == 30


def test_silence_that_the_lighthouse_takes_for_its_own_restarts_nothing() -> None:
    hosts = Hosts()
    hosts.silent = {"n0", "n1"}
    assert hosts.seconds_until_restart(100) is None


def test_a_host_that_refuses_connections_is_not_waited_for() -> None:
    hosts = Hosts()
    hosts.cut(evidence=": its host refuses connections to the agent")
    assert hosts.job.state == "RESTARTING"


@pytest.mark.parametrize("options", [{"policy": "min-healthy", "min_nodes": 1}, {"independent": True}])
def test_a_job_that_can_continue_without_the_host_does_not_wait(options: dict[str, Any]) -> None:
    hosts = Hosts(**options)
    hosts.cut()
    assert (hosts.job.state, [slot.node for slot in hosts.job.slots]) == ("RUNNING", ["n0"])


def test_the_wait_ends_when_a_rank_enters_the_wrapper() -> None:
    hosts = Hosts(snapshots=False)
    hosts.cut(0)
    hosts.send(WorkerRegistered("job", "job/1", "g0r1"))
    assert ([slot.node for slot in hosts.job.slots], hosts.job.tcp_store.next_node) == (["n1"], "n1")


def test_a_rank_that_dies_during_the_wait_restarts_the_job_without_the_silent_host() -> None:
    hosts = Hosts()
    hosts.cut()
    hosts.wait(3)
    hosts.exit(0, -9)
    assert (
        hosts.job.texts.sentence == "while node n1 did not answer, rank 0 killed by SIGKILL; all workers are restarted"
    )
    assert (hosts.job.ranks.nodes_to_stop, hosts.job.process_restarts) == ({"n0"}, 1)


def test_a_rank_that_has_died_on_the_silent_host_is_the_cause() -> None:
    hosts = Hosts()
    hosts.cut()
    hosts.wait(3)
    hosts.now += 0.5
    hosts.send(Beat("n1", "i", 0), b"n1")
    hosts.exit(1, -9)
    assert (hosts.job.texts.sentence, hosts.causes()) == ("rank 1 killed by SIGKILL; all workers are restarted", [])
    assert hosts.job.ranks.nodes_to_stop == {"n0", "n1"}


def test_a_host_that_returns_without_its_ranks_is_not_back() -> None:
    hosts = Hosts()
    hosts.cut()
    hosts.wait(3)
    hosts.now += 0.5
    hosts.hello("n1", agent="new")
    hosts.wait(1)
    assert hosts.job.waits.shown is not None
    hosts.send(NodeLeft("job", "n1"), b"new")
    assert (hosts.job.state, hosts.causes(), hosts.job.process_restarts) == ("RESTARTING", ["node n1 has rebooted"], 0)
    # The ranks may start again before the next tick. A command would take the end of that wait for the host's return.
    hosts.send(WorkersStopped(hosts.job.ranks.request, "job", 0), b"n0")
    assert hosts.job.waits.shown is None


def test_a_preemption_notice_ends_the_wait() -> None:
    hosts = Hosts()
    hosts.cut()
    hosts.hello("n0", draining="it is preempted")
    assert hosts.seconds_until_restart() == 1


def test_an_operator_ends_the_wait_by_forgetting_the_node() -> None:
    hosts = Hosts(snapshots=False)
    hosts.cut()
    hosts.wait(15)
    hosts.send(ForgetNode(1, "n1"))
    assert (hosts.job.state, hosts.core.history.is_known("n1")) == ("RESTARTING", False)


def test_a_job_that_is_stopped_waits_neither_for_the_silent_host_nor_for_its_blocked_ranks() -> None:
    hosts = Hosts()
    hosts.cut()
    hosts.send(StopJob(1, "job", "SIGTERM", 30.0, True))
    assert {order.grace for order in hosts.told(StopWorkers)} == {2.0}
    hosts.send(WorkersStopped(hosts.job.ranks.request, "job", 0), b"n0")
    assert (hosts.job.state, hosts.job.incidents.count, hosts.job.places.former_nodes) == ("CANCELLED", 0, {"n1"})


def test_a_spare_is_warmed_when_the_wait_begins() -> None:
    hosts = Hosts(preload=["torch"])
    hosts.names.append("n2")
    hosts.hello("n2")
    hosts.send(WarmReport("n2", {}), b"n2")
    hosts.cut()
    hosts.wait(1)
    assert hosts.told(KeepWarm)


def test_a_starting_job_waits_thirty_seconds() -> None:
    hosts = Hosts(runs=False)
    hosts.silent.add("n1")
    hosts.wait(20)
    assert status(hosts.job, hosts.now).wait is not None
    hosts.mend()
    assert (hosts.job.state, status(hosts.job, hosts.now).wait) == ("STARTING", None)
    hosts.silent.add("n1")
    assert hosts.seconds_until_restart() == 30


def test_a_starting_job_is_restarted_when_its_silent_host_is_replaced() -> None:
    hosts = Hosts(runs=False)
    hosts.silent.add("n1")
    hosts.wait(12)
    hosts.hello("n1", agent="new")
    assert (hosts.job.state, hosts.core.nodes["n1"].route) == ("RESTARTING", b"new")


@pytest.mark.parametrize("runs", [False, True])
def test_the_time_for_which_the_coordinator_is_suspended_does_not_count(runs: bool) -> None:
    hosts = Hosts(runs=runs)
    if runs:
        hosts.cut()
    hosts.now += 3_000.0
    hosts.core.tick(hosts.now)
    hosts.mend()
    assert (hosts.job.incidents.count, hosts.job.waits.shown) == (0, None)
    assert hosts.seconds_until_restart(40) is None


def test_the_next_coordinator_takes_over_the_wait() -> None:
    hosts = Hosts()
    hosts.cut()
    restarted(hosts)
    hosts.hello("n0")
    hosts.report_worker(0)
    assert hosts.seconds_until_restart() == 31


def test_ranks_have_time_to_reconnect_before_their_collective_counts_as_a_deadlock() -> None:
    hosts = Hosts(snapshots=False)
    hosts.cut()
    began = hosts.now
    hosts.wait(99)
    hosts.mend()
    while hosts.job.state == "RUNNING":
        for rank in range(2):
            stall = Stall(rank, IN_COLLECTIVE, hosts.now - began, hosts.now - began, "train.py:7", 60.0)
            hosts.send(JobProgress("job", {f"job/{rank}": 5}, {}, stalls={f"job/{rank}": [stall]}))
        hosts.wait(1)
    # As long again as the silence for TCP's retransmission, and then the deadlock timeout.
    assert hosts.now - began == pytest.approx(100 + 100 + 60, abs=2)


def waiting_jobs(hosts: Hosts) -> list[str]:
    hosts.wait(1)
    (answer,) = hosts.told(BeatAnswer, hosts.send(Beat("n0", "i", 0), b"n0"))
    return answer.waiting


@pytest.mark.parametrize(("snapshots", "jobs"), [(True, ["job"]), (False, [])])
def test_the_other_hosts_hear_of_a_wait_for_as_long_as_it_lasts(snapshots: bool, jobs: list[str]) -> None:
    hosts = Hosts(snapshots=snapshots)
    assert waiting_jobs(hosts) == []
    hosts.cut()
    assert waiting_jobs(hosts) == jobs
    hosts.mend()
    assert waiting_jobs(hosts) == []


def test_the_other_hosts_hear_of_the_wait_for_a_replacement() -> None:
    hosts = Hosts(timeout="0.1")
    hosts.cut()
    hosts.send(WorkersStopped(hosts.job.ranks.request, "job", 0), b"n0")
    hosts.wait(20)
    assert (hosts.job.state, waiting_jobs(hosts)) == ("PENDING", ["job"])
