"""The coordinator's rules for jobs whose nodes are lost, drain or join."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import (
    RANKS,
    AbortJob,
    Acknowledged,
    Beat,
    BeatAnswer,
    CompletedEvent,
    DrainNode,
    EventBeat,
    JobProgress,
    LeaseShard,
    Member,
    NodeHello,
    NodeLeft,
    NodeRefusals,
    PrepareFailed,
    PrepareJob,
    QuorumEvent,
    Refused,
    ReportFailure,
    Roster,
    SharedState,
    Snapshot,
    StopJob,
    StopWorkers,
    StoreReady,
    SubmitJob,
    WorkerExited,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.common.worker_exits import NOT_STARTED
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.nodes import SILENT_KEPT
from seamarkd.coordinator.model.cluster import NODE_SILENT
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import record
from support.coordinator_bench import (
    MOVED,
    STORE,
    Bench,
    drains,
    lose_node,
    lost_node,
    places,
    restarted,
    rosters,
    start_all,
    wide,
)


def test_the_slots_of_a_lost_node_move_to_a_node_with_room() -> None:
    bench = wide(2)
    bench.hello("n2")
    assert places(bench) == {0: "n0", 1: "n0", 2: "n1", 3: "n1"}, "it is not taken while nobody misses it"
    *_, roster = rosters(lose_node(bench, "n1"))
    assert (roster.generation, roster.placement) == (0, 1)
    assert places(bench) == {0: "n0", 1: "n0", 2: "n2", 3: "n2"}
    assert [slot.placed for slot in roster.slots] == [0, 0, 1, 1]
    sent = bench.told(Roster, bench.core.from_lighthouse(bench.now, Acknowledged(roster.request)))
    assert len(sent) == 2, "to both of its nodes"
    assert bench.told(StopWorkers) == []


def test_where_no_node_has_room_the_lighthouse_is_told_so_and_the_next_node_fills_the_gap() -> None:
    bench = wide(2)
    *_, roster = rosters(lose_node(bench, "n1"))
    assert [slot.rank for slot in roster.slots] == [0, 1]
    bench.hello("n2", slots=1)
    assert places(bench) == {0: "n0", 1: "n0"}, "too small"
    bench.hello("n3")
    assert places(bench) == {0: "n0", 1: "n0", 2: "n3", 3: "n3"}
    assert rosters(bench.said)[0].placement == 2


def test_a_node_that_comes_back_gets_its_slots_again() -> None:
    bench = wide(2)
    lose_node(bench, "n1")
    bench.hello("n1")
    assert places(bench)[3] == "n1"
    assert bench.told(StopWorkers) == []


def test_a_node_that_comes_back_too_late_is_told_to_end_what_it_has() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    bench.hello("n1")
    (order,) = bench.told(StopWorkers)
    assert order.final
    assert places(bench)[3] == "n2"


def test_a_job_without_a_wrapper_is_restarted_on_nodes_with_room() -> None:
    bench = wide(2, wrapped=False)
    bench.hello("n2")
    lose_node(bench, "n1")
    assert bench.job.state == "RESTARTING"
    assert "node n1 is lost" in bench.job.texts.sentence
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), b"node")
    assert (bench.job.state, bench.job.generation) == ("STARTING", 1)
    assert places(bench) == {0: "n0", 1: "n0", 2: "n2", 3: "n2"}
    assert bench.job.tcp_store.address == STORE, "its node is there"


def test_a_restart_without_the_store_s_node_starts_another() -> None:
    bench = wide(2, wrapped=False)
    lose_node(bench, "n0")
    bench.said = bench.send(WorkersStopped(bench.job.ranks.request, "job", 0))
    (order,) = bench.told(PrepareJob)
    assert order.store
    assert places(bench) == {0: "n1", 1: "n1"}
    bench.send(StoreReady(order.request, "job", "127.0.0.1", 20100, MOVED))
    assert (bench.job.generation, bench.job.tcp_store.node) == (1, "n1")


def test_below_the_minimum_a_job_waits_for_nodes_and_starts_when_they_come() -> None:
    bench = wide(2, wrapped=False, min_nodes=2)
    lose_node(bench, "n1")
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0))
    assert bench.job.state == "PENDING"
    assert "waits for 2 nodes" in bench.job.texts.sentence
    bench.hello("n5")
    assert (bench.job.state, places(bench)) == ("STARTING", {0: "n0", 1: "n0", 2: "n5", 3: "n5"})


def test_a_job_that_loses_all_its_ranks_starts_again_on_another_node() -> None:
    bench = wide(1)
    bench.hello("n1")
    lose_node(bench, "n0")
    assert (bench.job.state, bench.job.generation, places(bench)) == ("STARTING", 0, {0: "n1", 1: "n1"})


def test_a_job_that_lost_a_node_for_good_ends_well_and_says_so() -> None:
    bench = wide(2)
    lose_node(bench, "n1")
    for rank in (0, 1):
        bench.exit(rank, 0, completed=True)
    assert bench.job.ending.result == "2 of 4 ranks completed, 2 were lost and had no replacement"


def test_a_node_that_is_lost_once_all_have_completed_is_not_waited_for() -> None:
    bench = wide(2)
    bench.core.from_lighthouse(bench.now, CompletedEvent("job", RANKS, 1, 1))
    for rank in (0, 1):
        bench.exit(rank, 0, completed=True)
    for number, rank in enumerate((2, 3)):
        bench.core.from_lighthouse(bench.now, lost_node("n1", rank, number + 2))
    assert (bench.job.ending.outcome, bench.job.ending.result) == ("SUCCEEDED", "all 4 ranks completed")


def test_a_node_that_is_lost_between_two_wrapped_calls_is_missed_in_the_second() -> None:
    bench = wide(2)
    bench.hello("n2")
    bench.core.from_lighthouse(bench.now, CompletedEvent("job", RANKS, 1, 1))
    bench.core.from_lighthouse(bench.now, lost_node("n1", 2, 2))
    assert places(bench)[3] == "n2"


@pytest.mark.parametrize("wrapped", [True, False])
def test_a_node_that_comes_while_a_job_starts_is_taken_once_it_runs(wrapped: bool) -> None:
    bench = Bench(nodes=1, min_nodes=1, max_nodes=2, policy="replace" if wrapped else "any-failed")
    bench.hello("n1")
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    start_all(bench, wrapped=wrapped)
    bench.core.tick(bench.now)
    assert (len(bench.job.slots) == 4) if wrapped else (bench.job.state == "RESTARTING")


def test_leftovers_of_an_ended_job_are_stopped_when_their_node_returns() -> None:
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    bench.send(StopJob(7, "job", "enough"), b"operator")
    bench.all_stopped()
    assert bench.job.state == "CANCELLED"
    bench.hello("n1")
    assert [order.final for order in bench.told(StopWorkers)] == [True]
    bench.send(SubmitJob(8, bench.spec, "again"), b"operator")
    assert "n1" in bench.job.places.former_nodes or places(bench)[3] == "n1"


def test_a_node_that_has_nothing_left_of_an_ended_job_is_told_of_it_no_more() -> None:
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    bench.send(StopJob(7, "job", "enough"), b"operator")
    bench.all_stopped()
    bench.send(NodeHello("n1", "i", "ipc:///a", 8), b"n1")
    (order,) = bench.told(StopWorkers)
    (durable,) = bench.send(WorkersStopped(order.request, "job", order.generation), b"n1")
    assert isinstance(durable, Persist)
    assert durable.record.former_nodes == []
    bench.send(NodeHello("n1", "i", "ipc:///a", 8), b"n1")
    assert bench.told(StopWorkers) == []


def test_an_exit_report_that_names_a_drain_is_not_charged() -> None:
    """It may be heard before the node introduces itself to a coordinator that was started anew."""
    bench = wide(2, wrapped=False)
    process = bench.job.processes["job/2"]
    exit_of = WorkerExited(
        0, "job", 0, "job/2", process.incarnation, 143, False, False, False, "", "", [], 0, node="n1", drains="spot"
    )
    bench.send(exit_of)
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)


def test_an_order_to_drain_is_repeated_until_the_node_says_so() -> None:
    bench = wide(2)
    bench.send(DrainNode(5, "n1", "why"), b"operator")
    bench.send(Beat("n1", "i", 1))
    assert len(bench.told(DrainNode)) == 1
    drains(bench, "n1")
    bench.send(Beat("n1", "i", 2), b"n1")
    assert bench.told(DrainNode) == []


@pytest.mark.parametrize("policy", ["any-failed", "replace", "min-healthy"])
def test_the_policy_decides_whether_a_job_grows_onto_a_new_node(policy: str) -> None:
    bench = wide(1, max_nodes=2, policy=policy, wrapped=policy == "replace")
    bench.hello("n1")
    if policy == "any-failed":
        assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)
        bench.send(WorkersStopped(bench.job.ranks.request, "job", 0))
    grown = {0: "n0", 1: "n0", 2: "n1", 3: "n1"}
    assert places(bench) == ({0: "n0", 1: "n0"} if policy == "min-healthy" else grown)
    assert bench.job.generation == (1 if policy == "any-failed" else 0)


def test_a_job_grows_onto_a_waiting_node_once_its_wrapper_registers() -> None:
    bench = wide(1, max_nodes=2, wrapped=False)
    bench.hello("n1")
    assert len(bench.job.slots) == 2
    bench.send(WorkerRegistered("job", "job/0", "i"))
    assert len(bench.job.slots) == 4


@pytest.mark.parametrize(("group", "restarted"), [("node", True), ("rank", False)])
def test_min_healthy_counts_nodes_or_ranks(group: str, restarted: bool) -> None:
    """MIN 1 of 2: a rank of each is lost, so no node is whole, and two ranks are."""
    bench = wide(2, policy="min-healthy", worker_group=group)
    bench.exit(0, 1)
    assert bench.job.state == "RUNNING"
    assert ("1 worker group continues" if group == "node" else "3 worker groups continue") in bench.job.texts.sentence
    bench.exit(3, 1)
    assert bench.job.state == ("RESTARTING" if restarted else "RUNNING")
    assert bench.job.process_restarts == int(restarted)


def test_min_healthy_restarts_on_all_nodes_and_succeeds_with_the_minimum() -> None:
    bench = wide(2, policy="min-healthy")
    bench.exit(0, 1)
    bench.exit(1, 1, discarded=True)
    bench.exit(2, 1)
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), b"node")
    assert (bench.job.generation, len(bench.job.slots)) == (1, 4)
    start_all(bench)
    bench.exit(0, 1)
    bench.exit(1, 1, discarded=True)
    for rank in (2, 3):
        bench.exit(rank, 0, completed=True)
    assert (bench.job.ending.outcome, bench.job.ending.result) == (
        "SUCCEEDED",
        "2 of 4 ranks completed, 1 was discarded by its rank assignment, 1 was lost and had no replacement",
    )


def test_min_healthy_ends_what_comes_back_with_a_lost_node_and_uses_it_when_all_are_restarted() -> None:
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0"}
    bench.hello("n1")
    assert [order.final for order in bench.told(StopWorkers)] == [True]
    bench.exit(0, 1)
    assert bench.job.state == "RESTARTING"
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), b"node")
    assert (bench.job.generation, places(bench)[3]) == (1, "n1")


def test_min_healthy_counts_finished_ranks_of_a_lost_node() -> None:
    """MIN is two ranks: one runs, and one has finished."""
    bench = wide(2, policy="min-healthy", worker_group="rank")
    bench.exit(0, 1)
    bench.exit(2, 0, completed=True)
    bench.core.from_lighthouse(bench.now, lost_node("n1", 3, 1))
    assert (bench.job.state, places(bench)) == ("RUNNING", {0: "n0", 1: "n0"})


def test_min_healthy_restores_a_lost_node_that_is_in_the_next_quorum() -> None:
    """It was back before the others had gone on without it."""
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    members = [Member(f"job/{rank}", "i", rank, f"n{rank // 2}", rank % 2) for rank in range(4)]
    quorum = QuorumEvent("job", RANKS, 1, 9, 7, 0, 5, 1, members, 0.0, 4, [])
    bench.core.from_lighthouse(bench.now, EventBeat(1, {"job": 8}, {}))
    bench.core.from_lighthouse(bench.now, Snapshot(0, "job", 1, 9, [], [quorum], False, ""))
    assert (bench.job.ranks.failed, places(bench)[3], bench.job.places.former_nodes) == (set(), "n1", set())


def test_an_exit_that_a_node_reports_after_its_places_were_given_away_changes_nothing() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    start_all(bench)
    report = WorkerExited(0, "job", 0, "job/3", "g0r3p0", -9, True, False, False, "", "/log", [], 0, node="n1")
    bench.send(report)
    assert bench.job.state == "RUNNING"
    assert bench.job.processes["job/3"].alive


def test_the_placement_of_a_job_survives_a_coordinator_restart() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    again = Coordinator(2)
    again.restore(100.0, [(record(bench.job), [])])
    job = again.jobs["job"]
    assert (job.slots, job.places.placement, job.places.former_nodes, job.places.most_ranks) == (
        bench.job.slots,
        1,
        {"n1"},
        4,
    )


def test_a_node_that_falls_silent_while_a_job_starts_on_it_is_not_waited_for() -> None:
    bench = Bench(nodes=2, min_nodes=1, max_nodes=2)
    bench.now += 30.0
    bench.hello("n0")
    bench.core.tick(bench.now)
    assert bench.job.state == "RESTARTING"
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0))
    assert places(bench) == {0: "n0", 1: "n0"}


def test_no_worker_is_placed_on_a_node_that_drains_until_it_serves_again() -> None:
    bench = wide(2)
    drains(bench, "n1")
    lose_node(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0"}
    drains(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0"}
    bench.hello("n1")
    assert places(bench)[3] == "n1"


def unhealthy(bench: Bench, node: str, why: str = "disk: full") -> None:
    bench.send(NodeHello(node, "i", "ipc:///a", 8, unhealthy=why), node.encode())


def test_no_job_is_placed_on_an_unhealthy_node_until_its_checks_pass() -> None:
    bench = Bench(nodes=0)
    unhealthy(bench, "n0")
    assert bench.job.state == "PENDING"
    status = bench.core.status(0.0, 1)
    assert [(node.node, node.unhealthy) for node in status.nodes] == [("n0", "disk: full")]
    bench.core.tick(1.0)
    assert bench.job.state == "PENDING", "it is not refused either: the node has the places"
    bench.hello("n0")
    assert bench.job.state == "STARTING"


def test_workers_continue_on_an_unhealthy_node_until_a_full_restart_moves_them() -> None:
    bench = wide(2, wrapped=False, policy="any-failed")
    bench.hello("n2")
    unhealthy(bench, "n1")
    assert (bench.job.state, places(bench)[3]) == ("RUNNING", "n1")
    bench.exit(2, 1)
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 1), "it is no host that goes away"
    for route in (b"node", b"n1"):
        bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), route)
    assert places(bench)[3] == "n2"


@pytest.mark.parametrize("first", ["exit", "event"])
def test_a_restart_for_a_draining_node_is_not_charged(first: str) -> None:
    bench = wide(2, wrapped=False, policy="any-failed")
    drains(bench, "n1")
    if first == "exit":
        bench.exit(2, 143)
    else:
        lose_node(bench, "n1")
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)
    assert ("rank 2 exited with code 143" if first == "exit" else "node n1 drains: spot") in bench.job.texts.sentence
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), b"node")
    assert bench.job.state == "RESTARTING", "its checkpoint is waited for"
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), b"n1")
    assert places(bench) == {0: "n0", 1: "n0"}


def test_an_order_to_drain_reaches_its_node_or_is_refused() -> None:
    bench = wide(2)
    bench.send(DrainNode(5, "n1", "why"), b"operator")
    assert [type(effect.message) for effect in bench.said if isinstance(effect, Send)] == [DrainNode, Acknowledged]
    bench.send(DrainNode(6, "n7", "why"), b"operator")
    (refused,) = bench.told(Refused)
    assert refused.reason == "there is no node n7 here; there are: n0, n1"


def test_a_node_that_drained_and_went_is_forgotten() -> None:
    bench = wide(2)
    drains(bench, "n1")
    bench.now += 30.0
    bench.core.tick(bench.now)
    assert "n1" not in bench.core.nodes


def test_a_node_that_is_never_heard_again_is_forgotten_unless_a_job_is_on_it() -> None:
    bench = Bench()
    bench.run()
    bench.hello("n1")
    bench.now = SILENT_KEPT
    bench.core.tick(bench.now)
    assert list(bench.core.nodes) == ["n0", "n1"]
    bench.now += 1.0
    bench.core.tick(bench.now)
    assert list(bench.core.nodes) == ["n0"]
    (answer,) = bench.told(BeatAnswer, bench.send(Beat("n1", "i", 1)))
    assert not answer.known, "it introduces itself, and is there again"


def test_a_late_start_report_of_a_replaced_process_is_ignored() -> None:
    bench = Bench()
    bench.run()
    for incarnation, forked_at in (("second", 5.0), ("first", 4.0), ("third", 6.0), ("second", 5.0)):
        bench.send(WorkerStarted(0, "job", 0, "job/1", incarnation, 1, forked_at, "", "n0"))
    assert bench.job.processes["job/1"].incarnation == "third"


def test_a_late_start_report_is_also_ignored_if_the_agent_introduces_itself_in_between() -> None:
    bench = restarted(wide(1))
    bench.send(WorkerStarted(0, "job", 0, "job/1", "second", 1, 5.0, "first", "n0"))
    bench.hello()
    bench.send(WorkerStarted(0, "job", 0, "job/1", "first", 1, 4.0, "", "n0"))
    assert bench.job.processes["job/1"].incarnation == "second"
    bench.send(WorkerStarted(0, "job", 0, "job/1", "after a reboot", 1, 1.0, "", "n0"), b"the next agent")
    assert bench.job.processes["job/1"].incarnation == "after a reboot"


def test_a_job_runs_if_the_last_node_that_it_waits_for_is_lost_and_grows_when_that_is_back() -> None:
    bench = Bench(nodes=2, min_nodes=2, max_nodes=2)
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    for rank in (0, 1):
        bench.send(WorkerStarted(0, "job", 0, f"job/{rank}", f"i{rank}", 1, 0.0, "", "n0"))
    bench.send(WorkerRegistered("job", "job/0", "i0"))
    bench.now += 30.0
    bench.hello("n0")
    bench.core.tick(bench.now)
    assert (bench.job.state, places(bench)) == ("RUNNING", {0: "n0", 1: "n0"})
    bench.hello("n1")
    assert places(bench) == {0: "n0", 1: "n0", 2: "n1", 3: "n1"}


def test_after_a_restart_the_lighthouse_learns_of_moved_ranks_before_their_new_node() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    restarted(bench).hello("n2")
    assert bench.told(Roster) == []
    (roster,) = rosters(bench.core.tick(bench.now))
    (told,) = bench.told(Roster, bench.core.from_lighthouse(bench.now, Acknowledged(roster.request)))
    assert [slot.node for slot in told.slots] == ["n0", "n0", "n2", "n2"]


@pytest.mark.parametrize("stops", [False, True])
def test_after_a_restart_moved_ranks_are_announced_only_if_their_job_runs(stops: bool) -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    if stops:
        bench.send(StopJob(2, "job", "enough"))
    assert bench.job.places.placement
    assert len(rosters(restarted(bench).core.tick(bench.now))) == (0 if stops else 1)


def test_a_node_with_only_the_store_gets_its_roster_also_if_it_comes_before_the_lighthouse() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n0")
    assert (bench.job.tcp_store.node, places(bench)[0]) == ("n0", "n2")
    bench.hello("n0")
    assert bench.told(Roster) == []
    bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.ranks.roster_request))
    (answer,) = bench.told(BeatAnswer, bench.send(Beat("n0", "i", 1)))
    assert not answer.known, "it has to introduce itself again"
    bench.hello("n0")
    assert len(bench.told(Roster)) == 1


def test_an_agent_that_was_not_heard_for_a_moment_introduces_itself_and_is_told_everything_again() -> None:
    bench = Bench()
    bench.run()

    def known_after(seconds: float) -> bool:
        bench.now += seconds
        (answer,) = bench.told(BeatAnswer, bench.send(Beat("n0", "i", 1)))
        return answer.known

    known_after(0.0)
    assert known_after(0.5)
    assert not known_after(0.8), "what was sent to it meanwhile may be lost"
    assert known_after(0.5)


def test_empty_slots_of_a_draining_node_move_elsewhere() -> None:
    bench = wide(2)
    drains(bench, "n1")
    bench.hello("n2")
    bench.send(NodeLeft("job", "n1"))
    assert places(bench)[3] == "n2"
    bench.send(NodeLeft("job", "n1"))
    assert bench.job.places.placement == 1


def test_a_node_without_a_slot_in_a_job_cannot_speak_for_it() -> None:
    bench = Bench(nodes=2)
    for message in (
        AbortJob("job", "job/0", "i", "why"),
        SharedState("job", "job/0", "i", 1, "{}"),
        WorkerRegistered("job", "job/0", "i"),
        PrepareFailed(bench.job.ranks.request, "job", "why"),
        StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE),
        LeaseShard(1, "job", "job/0", "i#c", "data"),
        ReportFailure("job", "job/0", "i", "oom"),
        WorkerExited(0, "job", 0, "job/0", "i", 0, True, True, False, "", "/log", [], 0, node="n1"),
        WorkersStopped(bench.job.ranks.request, "job", 0),
        JobProgress("job", {"job/0": 9}, {}),
    ):
        assert bench.job.slots[0].node == "n0"
        assert not bench.core.foreign("n0", message)
        assert bench.core.foreign("n1", message)
        bench.job.places.former_nodes.add("n1")
        assert not bench.core.foreign("n1", message), "it was there, and ends"
        bench.job.places.former_nodes.clear()
    assert not bench.core.foreign("n1", AbortJob("another", "another/0", "i", "why"))


def test_a_node_speaks_for_no_worker_of_another_node_of_its_job() -> None:
    bench = Bench(nodes=2, min_nodes=2, max_nodes=2, nproc_per_node=1)
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    for slot in bench.job.slots:
        bench.send(WorkerStarted(0, "job", 0, slot.member, f"i{slot.rank}", 1, 0.0, "", slot.node))
    assert [slot.node for slot in bench.job.slots] == ["n0", "n1"]
    for rank, node, another in ((0, "n0", "n1"), (1, "n1", "n0")):
        message = AbortJob("job", f"job/{rank}", f"i{rank}", "why")
        assert not bench.core.foreign(node, message)
        assert bench.core.foreign(another, message)
    not_started = WorkerExited(
        1, "job", 0, "job/0", "new", NOT_STARTED, False, False, False, "", "/log", [], 0, node="n1"
    )
    bench.send(not_started)
    assert bench.job.processes["job/0"].alive, "its place is on another node"


def test_the_status_counts_the_messages_that_agents_refused_until_they_reconnect() -> None:
    bench = Bench()
    bench.send(NodeRefusals("n0", {"not_allowed": 3}))
    bench.send(NodeRefusals("unknown", {"not_allowed": 1}))
    assert [node.refused for node in bench.core.status(0.0, 1).nodes] == [{"not_allowed": 3}]
    bench.now = 10.0
    bench.send(NodeRefusals("n0", {"not_allowed": 4}, {"not_allowed": 2.0}))
    assert [node.refused_ago for node in bench.core.status(15.0, 1).nodes] == [{"not_allowed": 7.0}]
    bench.hello()
    assert [node.refused for node in bench.core.status(0.0, 1).nodes] == [{}], "it says so again"


@pytest.mark.parametrize(("draining", "waited"), [("", 20), ("spot", 320)])
def test_a_stop_waits_for_a_draining_node_as_long_as_a_notice_lets_workers_save(draining: str, waited: int) -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    began = bench.now
    while bench.job.state == "STOPPING":
        assert bench.now <= began + waited
        bench.now += 1.0
        bench.send(NodeHello("n0", "i", "ipc:///a", 8, draining=draining))
        bench.core.tick(bench.now)
    assert bench.now > began + waited - 20


def test_a_drained_node_that_ends_silently_is_no_longer_waited_for() -> None:
    bench = Bench()
    bench.run()
    bench.send(NodeHello("n0", "i", "ipc:///a", 8, draining="spot"))
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    assert bench.job.state == "STOPPING"
    bench.now += NODE_SILENT + 0.5
    bench.core.tick(bench.now)
    assert bench.job.state == "CANCELLED", "long before its time to stop is over"
    bench.hello()
    assert bench.told(StopWorkers) != [], "and what may live there is ended if it comes back"
