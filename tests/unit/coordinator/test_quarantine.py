"""What the coordinator does about bad hosts, and about scripts that look like one."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from seamark._engine.bad_steps.verdicts import BadStep
from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    RANKS,
    Cause,
    DrainNode,
    Failure,
    FailureEvent,
    FaultCost,
    HardwareReport,
    NodeEvents,
    NodeEventsRequest,
    RankReport,
    Refused,
    StopJob,
    WorkerExited,
)
from seamarkd.common.effects import Send
from seamarkd.common.hardware_signs import UNCHECKED
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.handlers.node_history import EVENTS_KEPT
from seamarkd.coordinator.handlers.quarantine import CHECKED_WITHIN
from seamarkd.coordinator.measures import measure
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.model.nodes.quarantine import KEPT_FOR
from seamarkd.coordinator.model.training.accounting import described
from support.coordinator_bench import Bench
from support.driven_cluster import DrivenCluster

SEGV = -signal.SIGSEGV
ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
EVIDENCE = "in job j, rank 1 killed by SIGSEGV (3 times)"
CONFIRMED = f"{EVIDENCE}, and then ran well on another node"
KINDS = pytest.mark.parametrize("wrapped", [True, False], ids=["wrapped", "restart of all"])


def crash(cluster: DrivenCluster, job: Job, rank: int = 1, times: int = 1, status: int = SEGV) -> None:
    """The job gets further between the crashes."""
    for _ in range(times):
        cluster.wait(100.0)
        cluster.save(job)
        cluster.die(job, rank, status)


@KINDS
@pytest.mark.parametrize("bad", [0, 1], ids=["with the store", "without it"])
def test_a_host_is_left_at_the_third_crash_and_gets_no_job_until_it_is_undrained(wrapped: bool, bad: int) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2, wrapped=wrapped)
    crash(cluster, job, bad, 2)
    assert (cluster.nodes_of(job), cluster.quarantined) == (["n0", "n1"], set())
    crash(cluster, job, bad)
    assert (job.state, cluster.on_trial, cluster.quarantined) == ("RUNNING", {f"n{bad}"}, set())
    assert {*cluster.nodes_of(job), job.tcp_store.node} == {f"n{1 - bad}", "n2"}
    assert (job.generation == 0) is wrapped
    cluster.wait(1_000.0)
    cluster.finish(job)
    assert job.ending.result == "all 2 ranks completed"
    following = cluster.submit("k", 3)
    assert f"n{bad} (in quarantine: in job j, rank {bad} killed by SIGSEGV (3 times), and" in following.texts.sentence
    cluster.send(DrainNode(1, f"n{bad}", "", undo=True))
    cluster.wait(1.0)
    assert (following.state, cluster.quarantined, cluster.core.cluster.suspects) == ("RUNNING", set(), {})


@KINDS
@pytest.mark.parametrize("restarts", [2, 3, 10])
def test_the_restarts_on_a_bad_host_do_not_end_the_job(wrapped: bool, restarts: int) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2, wrapped=wrapped, max_restarts=restarts)
    cluster.save(job)
    for _ in range(3):
        cluster.wait(10.0)
        cluster.die(job, 1, SEGV)
    assert (job.state, cluster.nodes_of(job)) == ("RUNNING", ["n0", "n2"])
    assert job.restart.budget.remaining == restarts - 1
    assert len(job.restart.progress.faults) <= 1


@pytest.mark.parametrize(("status", "is_left"), [(SEGV, True), (1, False)])
def test_a_bad_host_excuses_the_last_restart_also_if_a_peer_exits_first(status: int, is_left: bool) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2, wrapped=False, max_restarts=2, checkpoint_dir="/checkpoints")
    cluster.save(job)
    for _ in range(2):
        cluster.die(job, 1, SEGV)
        cluster.wait(100.0)
    # The orders to stop are held back, so that both exits arrive before the nodes have stopped.
    effects = []
    for rank, code in enumerate((1, status)):
        process = job.processes[f"j/{rank}"].incarnation
        report = WorkerExited(0, "j", job.generation, f"j/{rank}", process, code, False, False, False, "", "", [], 0)
        effects += cluster.core.handle(cluster.now, b"n%d" % rank, report)
        assert job.state == "RESTARTING"
    cluster.perform(effects)
    assert (job.state, cluster.on_trial) == (("RUNNING", {"n1"}) if is_left else ("FAILED", set()))
    assert job.restart.budget.remaining == (2 if is_left else 0)


def test_a_gpu_that_fails_each_start_is_no_mistake_of_the_script() -> None:
    cluster = DrivenCluster(2)
    job = cluster.submit("j", 1, wrapped=False)
    for _ in range(3):
        cluster.die(job, 0, 1, ["Traceback (most recent call last):", ECC])
    assert (job.state, cluster.nodes_of(job), cluster.quarantined) == ("RUNNING", ["n1"], {"n0"})


@KINDS
@pytest.mark.parametrize(
    ("nodes", "least", "most"), [(1, 1, 1), (2, 2, 2), (2, 1, 2), (3, 2, 2), (20, 2, 2), (20, 8, 8), (20, 8, 20)]
)
def test_a_script_that_crashes_on_one_rank_anywhere_leaves_no_node_in_quarantine(
    wrapped: bool, nodes: int, least: int, most: int
) -> None:
    cluster = DrivenCluster(nodes)
    for name in "abcde":
        job, rank, crashes = cluster.submit(name, most, min_nodes=least, wrapped=wrapped), min(1, most - 1), 0
        while job.state == "RUNNING" and len(job.slots) > rank:
            cluster.wait(10.0)
            cluster.die(job, job.slots[rank].rank, SEGV)
            crashes += 1
            assert len(cluster.quarantined) <= 1
            assert crashes <= 15
        if job.state == "RUNNING":
            cluster.finish(job)
        assert cluster.quarantined == set()
        assert ("not a host" in job.ending.result) is (nodes > 2)


@KINDS
def test_a_script_that_crashes_on_one_rank_takes_no_host_out_of_use(wrapped: bool) -> None:
    cluster = DrivenCluster(10)
    job = cluster.submit("j", 2, wrapped=wrapped)
    for node in ["n1", "n1", "n2", *["n3"] * 7]:
        crash(cluster, job)
        assert (cluster.nodes_of(job), cluster.quarantined) == (["n0", node], set())
    assert job.texts.notes[-1].endswith("came again on node n3 (rank 1 killed by SIGSEGV), so n1, n2 are cleared")
    assert (cluster.on_trial, cluster.core.cluster.suspects) == (set(), {})


@KINDS
def test_a_move_from_one_bad_host_to_another_does_not_blame_the_script(wrapped: bool) -> None:
    cluster = DrivenCluster(10)
    job = cluster.submit("j", 2, wrapped=wrapped)
    crash(cluster, job, times=4)
    cluster.wait(5_000.0)
    cluster.finish(job)
    assert (job.ending.result, cluster.on_trial, cluster.quarantined) == ("all 2 ranks completed", set(), {"n1"})
    assert cluster.core.cluster.suspects == {"n1": 3, "n2": 1}


def test_crashes_of_other_ranks_do_not_clear_a_host_that_the_job_has_left() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=3)
    crash(cluster, job, 0, times=2)
    cluster.wait(5_000.0)
    assert cluster.quarantined == {"n1"}


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_host_that_a_job_has_left_is_used_until_another_job_crashes_there(has_ended: bool) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=3)
    other = cluster.submit("k", 1)
    if has_ended:
        cluster.finish(job)
    assert (cluster.nodes_of(other), cluster.quarantined) == (["n1"], set())
    crash(cluster, other, 0)
    assert cluster.quarantined == {"n1"}
    assert "job k" in cluster.core.cluster.quarantined["n1"]


def test_a_job_does_not_move_to_a_host_that_is_on_trial() -> None:
    cluster = DrivenCluster(10)
    job, other, _ = cluster.submit("j", 2), cluster.submit("k", 2), cluster.submit("l", 5)
    crash(cluster, job, times=3)
    crash(cluster, other, times=3)
    assert (cluster.nodes_of(other), cluster.on_trial, cluster.quarantined) == (["n2", "n3"], {"n1", "n3"}, {"n3"})


@KINDS
def test_a_job_that_loses_another_node_takes_back_the_one_that_it_has_left(wrapped: bool) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2, wrapped=wrapped)
    crash(cluster, job, times=3)
    cluster.send(DrainNode(1, "n0", "new driver"))
    cluster.wait(1.0)
    cluster.wait(1.0)
    assert (job.state, sorted(cluster.nodes_of(job)), cluster.on_trial) == ("RUNNING", ["n1", "n2"], set())


def test_the_result_names_both_hosts_of_a_fault_that_follows_its_rank() -> None:
    cluster = DrivenCluster(5)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=10)
    cluster.finish(job)
    assert job.ending.result == (
        "all 2 ranks completed; the cause is the script or its data, not a host: the failure came again on node n2 "
        "(rank 1 killed by SIGSEGV), so n1 is cleared"
    )
    assert (cluster.nodes_of(job), cluster.core.cluster.suspects) == (["n0", "n2"], {})


@pytest.mark.parametrize(
    ("status", "tail"),
    [
        (-signal.SIGKILL, []),
        (-signal.SIGTERM, []),
        (1, ["Traceback (most recent call last):", "ValueError: no"]),
        (-signal.SIGABRT, ["[rank1]:[E ProcessGroupNCCL.cpp:632] Watchdog caught collective operation timeout"]),
    ],
)
def test_kills_exceptions_and_lost_peers_count_against_no_host(status: int, tail: list[str]) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    for _ in range(8):
        cluster.save(job)
        cluster.die(job, 1, status, tail)
    assert (cluster.nodes_of(job), cluster.core.cluster.suspects) == (["n0", "n1"], {})


def test_a_rank_that_aborts_because_another_one_has_died_counts_against_no_host() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    for _ in range(4):
        cluster.wait(100.0)
        cluster.save(job)
        cluster.die(job, 0, -signal.SIGKILL, goes_on=False)
        cluster.die(job, 1, -signal.SIGABRT)
    assert cluster.core.cluster.suspects == {}
    crash(cluster, job, times=3, status=-signal.SIGABRT)
    assert cluster.on_trial == {"n1"}


def test_ranks_of_a_host_that_crash_together_are_one_fault() -> None:
    cluster = DrivenCluster(3, slots=4)
    job = cluster.submit("j", 2)
    for rank in range(4, 8):
        cluster.die(job, rank, SEGV, goes_on=rank == 7)
    assert cluster.core.cluster.suspects == {"n1": 1}


def test_crashes_on_all_hosts_blame_none() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    for rank in (0, 1, 1, 1, 1, 0, 0, 0, 0):
        crash(cluster, job, rank)
    assert (cluster.nodes_of(job), job.texts.notes) == (["n0", "n1"], [])


@KINDS
def test_without_a_spare_the_job_stays_and_moves_when_one_comes(wrapped: bool) -> None:
    cluster = DrivenCluster(2)
    job = cluster.submit("j", 2, wrapped=wrapped)
    crash(cluster, job, times=5)
    assert (job.state, cluster.nodes_of(job)) == ("RUNNING", ["n0", "n1"])
    assert job.texts.notes == [f"node n1 is in quarantine, and the job stays until another node is free: {EVIDENCE}"]
    cluster.hello("n2")
    cluster.wait(1.0)
    assert (job.state, cluster.nodes_of(job)) == ("RUNNING", ["n0", "n2"])
    assert [node.state for node in cluster.core.status(cluster.now, 1).nodes] == ["up", "quarantined", "up"]
    crash(cluster, job)
    cluster.wait(1.0)
    assert [node.state for node in cluster.core.status(cluster.now, 1).nodes] == ["up"] * 3, "the drain ends too"


@KINDS
def test_without_a_spare_the_job_goes_on_with_fewer_nodes_if_it_may(wrapped: bool) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 3, min_nodes=2, wrapped=wrapped)
    crash(cluster, job, times=3)
    cluster.wait(1.0)
    assert (job.state, cluster.nodes_of(job), cluster.on_trial) == ("RUNNING", ["n0", "n2"], {"n1"})


def test_a_job_that_has_lost_another_node_does_not_wait_for_the_one_on_trial() -> None:
    cluster = DrivenCluster(2)
    job = cluster.submit("j", 2, wrapped=False)
    crash(cluster, job, times=3)
    cluster.send(DrainNode(1, "n0", "new driver"))
    cluster.wait(1.0)
    assert job.state == "PENDING"
    cluster.send(DrainNode(2, "n0", "", undo=True))
    cluster.wait(1.0)
    assert job.state == "RUNNING"


def test_without_a_spare_a_crash_on_the_other_host_clears_the_first() -> None:
    cluster = DrivenCluster(2)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=3)
    assert cluster.quarantined == {"n1"}
    crash(cluster, job, 0)
    assert cluster.quarantined == set()


def test_another_job_on_the_host_stays_until_it_has_a_fault_there() -> None:
    cluster = DrivenCluster(3, slots=2)
    job, other = (cluster.submit(name, 2, nproc_per_node=1) for name in "jk")
    crash(cluster, job, times=3)
    cluster.wait(10_000.0)
    cluster.wait(1.0)
    assert (cluster.nodes_of(job), cluster.nodes_of(other)) == (["n0", "n2"], ["n0", "n1"])
    crash(cluster, other)
    assert cluster.nodes_of(other) == ["n0", "n2"]


def test_a_job_on_one_host_does_not_leave_its_only_state_behind() -> None:
    cluster = DrivenCluster(2)
    job = cluster.submit("j", 1)
    for _ in range(5):
        job.steps.last_at = cluster.now
        job.restart.progress.forgive()
        cluster.die(job, 0, SEGV)
    assert cluster.nodes_of(job) == ["n0"]
    crash(cluster, job, 0)
    assert cluster.nodes_of(job) == ["n1"], "now it has a checkpoint"


@pytest.mark.parametrize(("ran", "stays"), [(10.0, False), (1_000.0, True)])
def test_a_job_that_is_cancelled_right_after_the_move_has_proved_nothing(ran: float, stays: bool) -> None:
    cluster = DrivenCluster(3)
    crash(cluster, cluster.submit("j", 2), times=3)
    cluster.wait(ran)
    cluster.send(StopJob(1, "j", "enough"))
    assert cluster.quarantined == ({"n1"} if stays else set())
    assert cluster.nodes_of(cluster.submit("k", 2)) == ["n0", "n2"], "a suspect is chosen last"


def test_a_fault_long_after_the_move_clears_no_host() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=3)
    cluster.wait(5_000.0)
    crash(cluster, job)
    assert cluster.quarantined == {"n1"}
    cluster.wait(KEPT_FOR + 1.0)
    assert (cluster.quarantined, cluster.core.cluster.suspects) == ({"n1"}, {})


def test_signs_quarantine_and_trial_outlast_the_coordinator() -> None:
    cluster = DrivenCluster(3)
    crash(cluster, cluster.submit("j", 2), times=2)
    cluster.restart_coordinator()
    crash(cluster, cluster.core.jobs["j"])
    cluster.restart_coordinator()
    assert (cluster.on_trial, cluster.quarantined) == ({"n1"}, set())
    cluster.wait(5_000.0)
    cluster.restart_coordinator()
    assert (cluster.on_trial, cluster.core.cluster.quarantined) == (set(), {"n1": CONFIRMED})


@pytest.mark.parametrize("follows", [True, False])
def test_a_trial_that_release_0_3_0_has_stored_goes_on(follows: bool) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=3)
    stored = (
        b'{"state":"quarantined","reason":"why","since":301.0,"quarantine":"why",'
        b'"trial":{"name":"j","job":"of-j","group":1,"signs":3,"span":200.0,"began":301.0},'
        b'"signs":[{"at":301.0,"job":"of-j","group":1,"text":"rank 1 killed by SIGSEGV"}],'
        b'"events":[{"at":301.0,"kind":"quarantined","text":"why"}]}'
    )
    cluster.core.history.restore({"n1": from_json(stored, NodeRecord)})
    crash(cluster, job, times=int(follows))
    cluster.wait(5_000.0)
    assert (cluster.on_trial, cluster.core.cluster.quarantined) == (set(), {} if follows else {"n1": "why"})


def test_the_record_of_a_node_from_an_earlier_release_opens() -> None:
    stored = b'{"state":"up","reason":"","since":5.0,"slots":8,"faults":{"20000":2}}'
    assert from_json(stored, NodeRecord) == NodeRecord("up", "", 5.0, 8, {20_000: 2})


def test_errors_of_a_gpu_in_the_wrapper_count() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    for _ in range(3):
        cluster.fault(job, 1, Cause("exception", text=f"{ECC}\nTraceback"))
    assert (cluster.nodes_of(job), cluster.quarantined) == (["n0", "n2"], {"n1"})


def test_what_workers_report_counts_and_the_job_leaves_by_a_drain() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    for _ in range(3):
        assert cluster.nodes_of(job) == ["n0", "n1"]
        cluster.send(RankReport("j", "j/1", job.processes["j/1"].incarnation, HardwareReport("a bit flipped")))
    assert cluster.nodes_of(job) == ["n0", "n2"]
    assert (
        cluster.core.nodes["n1"].draining == "it is in quarantine: in job j, rank 1 reported: a bit flipped (3 times)"
    )


def faults_by_node(cluster: DrivenCluster) -> list[int]:
    return [node.faults for node in cluster.core.status(cluster.now, 1).nodes]


@KINDS
def test_a_bad_step_is_a_fault_only_of_the_host_that_the_ranks_blame(wrapped: bool) -> None:
    cluster = DrivenCluster(2)
    job = cluster.submit("j", 2, wrapped=wrapped)
    error = f"{BadStep.__module__}.{BadStep.__name__}: step 3 has put NaN or inf into w"
    if wrapped:
        cluster.fault(job, 0, Cause("exception", text=error, code=cause_codes.BAD_STEP))
    else:
        cluster.die(job, 0, 1, ["Traceback (most recent call last):", error])
    assert faults_by_node(cluster) == [0, 0]
    cost = described(FaultCost("j", "", "r", 0.0, ""), job, job.incidents.incidents[0].failures[0])
    assert (cost.cause, cost.host, cost.text) == ("bad step", "", "step 3 has put NaN or inf into w")
    cluster.send(RankReport("j", "j/1", job.processes["j/1"].incarnation, HardwareReport("not again")))
    assert faults_by_node(cluster) == [0, 1]


def test_a_crash_counts_also_if_the_lighthouse_tells_of_it_after_the_agent() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.core.tick(bench.now)
    bench.exit(1, SEGV)
    assert bench.job.state == "RESTARTING"
    failure = Failure("lost", "job/1", "g0r1", 1, "n0", -1, Cause("signal", -SEGV), 0.0, 0.0, 0.0, "exit")
    bench.core.from_lighthouse(bench.now, FailureEvent("job", RANKS, 1, 1, failure))
    assert [node.faults for node in bench.core.status(bench.now, 1).nodes] == [1]


def test_a_job_leaves_a_slow_host_once_if_the_slowness_follows() -> None:
    cluster = DrivenCluster(10)
    job = cluster.submit("j", 2)
    for expected in ({"n1"}, set(), set()):
        node = cluster.nodes_of(job)[1]
        cluster.perform(cluster.core.quarantine.leave(cluster.now, job, node, "rank 1 is 3 times slower"))
        cluster.wait(100.0)
        assert (cluster.quarantined, cluster.nodes_of(job)) == (expected, ["n0", "n2"])


@pytest.mark.parametrize(
    ("fault", "later", "said", "is_left"),
    [
        (Cause("exception", text=ECC), 1.0, "gpu: Xid 48", True),
        (Cause("hang", text="no step"), 1.0, "gpu: Xid 79", True),
        (Cause("exception", text="Connection closed by peer", communication=True), 1.0, "gpu: Xid 74", True),
        (Cause("exception", text=ECC), CHECKED_WITHIN + 1.0, "disk: full", False),
        (Cause("exception", text=ECC), 1.0, UNCHECKED, False),
        (Cause("exception", text="ValueError: no"), 1.0, "disk: full", False),
        (Cause("injected"), 1.0, "disk: full", False),
    ],
)
def test_a_check_that_fails_after_one_fault_is_enough(fault: Cause, later: float, said: str, is_left: bool) -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    cluster.fault(job, 1, fault)
    cluster.wait(later)
    cluster.hello("n1", unhealthy=said)
    cluster.wait(1.0)
    cluster.hello("n1", unhealthy="")
    assert (cluster.nodes_of(job), cluster.quarantined) == (
        (["n0", "n2"], {"n1"}) if is_left else (["n0", "n1"], set())
    )


def test_a_check_that_fails_everywhere_takes_a_fifth_of_the_nodes_for_good() -> None:
    cluster = DrivenCluster(10)
    job = cluster.submit("j", 10)
    cluster.fault(job, 1, Cause("hang", text="no step"))
    for node in cluster.nodes_of(job):
        cluster.hello(node, unhealthy="disk: can't be written")
    assert len(cluster.quarantined) == 2


def asked(cluster: DrivenCluster, node: str) -> Any:
    (answer,) = cluster.send(NodeEventsRequest(1, node))
    assert isinstance(answer, Send)
    return answer.message


def test_status_metrics_and_events_have_the_evidence() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    crash(cluster, job, times=3)
    assert job.texts.notes == [f"the job leaves node n1, to see whether its failures end: {EVIDENCE}"]
    assert cluster.core.status(cluster.now, 1).nodes[1].state == "up"
    cluster.wait(5_000.0)
    node = cluster.core.status(cluster.now, 1).nodes[1]
    assert (node.state, node.reason, node.quarantine, node.faults) == ("quarantined", CONFIRMED, CONFIRMED, 3)
    assert measure(cluster.core, cluster.now)["seamark_node_quarantine_info"] == {("n1", CONFIRMED): 1}
    cluster.send(DrainNode(1, "n1", "", undo=True))
    answer = asked(cluster, "n1")
    assert isinstance(answer, NodeEvents)
    kinds = ["up", *["fault", "evidence"] * 3, "trial", "quarantined", "cleared", "up"]
    assert [event.kind for event in answer.events] == kinds
    assert {(event.job, event.rank, event.text) for event in answer.events[1:7]} == {("j", 1, "killed by SIGSEGV")}
    crash(cluster, job, times=EVENTS_KEPT)
    assert len(asked(cluster, cluster.nodes_of(job)[1]).events) == EVENTS_KEPT
    assert isinstance(asked(cluster, "n9"), Refused)


def test_crashes_of_a_job_with_shards_count_against_a_host_only_if_its_check_fails() -> None:
    cluster = DrivenCluster(3)
    job = cluster.submit("j", 2)
    cluster.core._shards.of(job)
    crash(cluster, job, times=3)
    assert (cluster.nodes_of(job), cluster.core.cluster.suspects) == (["n0", "n1"], {})
    cluster.hello("n1", unhealthy="gpu: Xid 48")
    assert cluster.quarantined == {"n1"}


def test_a_slow_host_is_not_left_without_a_spare_or_by_a_job_that_is_elsewhere() -> None:
    cluster = DrivenCluster(3)
    job, _ = cluster.submit("j", 2), cluster.submit("k", 1)
    for node in ("n1", "n2"):
        assert cluster.core.quarantine.leave(cluster.now, job, node, "it is 3 times slower") == []
    assert cluster.quarantined == set()
