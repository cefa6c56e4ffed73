"""A host loses power: what its agent reports when it is back, and how the daemons update their records."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    IS_RUNNING,
    IS_STALLED,
    RANKS,
    Cause,
    CompleteShard,
    Dataset,
    EventBeat,
    Failure,
    FailureEvent,
    JobProgress,
    LastQuorum,
    LeaseShard,
    NodeHello,
    NodeLeft,
    OpenShards,
    PrepareJob,
    Roster,
    ShardAnswer,
    ShardLease,
    Slot,
    StopJob,
    StopWorkers,
    StoreAddress,
    StoreLost,
    StoreReady,
    SubmitJob,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.agent.rules.core import Agent
from seamarkd.common.effects import Publish
from seamarkd.common.worker_exits import UNKNOWN_STATUS
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.lighthouse_events import STORE_PATIENCE
from seamarkd.coordinator.model.effects import ToLighthouse
from seamarkd.coordinator.model.jobs.record import record
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.lighthouse.core import Lighthouse
from seamarkd.lighthouse.group import INTRODUCTION_TIME
from support.agent_bench import NOW, roster, spec, started, to_coordinator, to_lighthouse
from support.coordinator_bench import MOVED, STORE, Bench, restarted, rosters, spread, start_all, wide
from support.coordinator_bench import spec as of_a_job
from support.lighthouse_bench import Bench as Members
from support.lighthouse_bench import roster as of_a_group

# --- the agent ---------------------------------------------------------------------------------------------


def booted() -> Agent:
    """An agent that remembers nothing."""
    numbers = itertools.count()
    return Agent("here", lambda: f"i{next(numbers)}")


def test_an_agent_without_state_gives_up_its_slots_in_a_running_job() -> None:
    agent = booted()
    effects = agent.from_coordinator(NOW, replace(roster(), running=True))
    assert (started(effects), to_coordinator(effects, NodeLeft)) == ([], [NodeLeft("job", "here")])
    assert to_lighthouse(effects, LastQuorum) == [], "a new lighthouse answers no quorum before it knows of the loss"


def test_an_agent_without_state_starts_the_workers_of_a_starting_job() -> None:
    assert started(booted().from_coordinator(NOW, roster())) == ["job/0", "job/1"]


def test_an_agent_starts_the_workers_of_a_running_job_whose_slots_are_new_here() -> None:
    slots = [Slot("job/0", 0, 0, "there", 0), Slot("job/1", 1, 0, "here", 1, placed=1)]
    new = replace(roster(), running=True, slots=slots, placement=2)
    effects = booted().from_coordinator(NOW, new)
    assert started(effects) == ["job/1"]
    (last,) = to_lighthouse(effects, LastQuorum)
    assert (last.node, last.members) == ("here", []), "a new lighthouse waits for no more of this node"
    effects = booted().from_coordinator(NOW, replace(new, started_placement=1))
    assert (started(effects), len(to_coordinator(effects, NodeLeft))) == ([], 1), "this rank has run here before"


def test_a_roster_does_not_mark_a_starting_store_as_ready() -> None:
    agent = booted()
    agent.from_coordinator(NOW, PrepareJob(3, spec(), store=True))
    agent.from_coordinator(NOW, replace(roster(), store_node="here"))
    assert agent.from_coordinator(NOW, PrepareJob(4, spec(), store=True)) == [], "it does not serve yet"
    (ready,) = to_coordinator(agent.stores.started("job", StoreAddress("here", 9, "i0"), 7), StoreReady)
    assert (ready.request, ready.store.port) == (4, 9)


# --- the coordinator: the store ----------------------------------------------------------------------------


def test_the_node_of_the_store_says_whether_it_still_has_it() -> None:
    bench = restarted(spread())
    bench.hello("n1")
    assert bench.told(PrepareJob) == []
    bench.hello("n0")
    (order,) = bench.told(PrepareJob)
    assert order.store
    assert bench.send(StoreReady(order.request, "job", "127.0.0.1", 20000, STORE)) == []
    assert (bench.job.tcp_store.address, bench.job.tcp_store.next_node) == (STORE, "")


def test_the_replacement_of_a_lost_store_is_announced_to_the_lighthouse_and_all_nodes() -> None:
    bench = restarted(spread())
    bench.hello("n1")
    bench.hello("n0")
    (order,) = bench.told(PrepareJob)
    effects = bench.send(StoreReady(order.request, "job", "10.0.0.2", 20400, MOVED))
    reports = [
        effect.message
        for effect in effects
        if isinstance(effect, ToLighthouse) and isinstance(effect.message, StoreLost)
    ]
    assert [(message.store, message.node) for message in reports] == [(MOVED, "n0")]
    assert {told.store for told in bench.told(Roster, effects)} == {MOVED}


def test_a_job_whose_store_is_lost_while_it_starts_begins_again() -> None:
    bench = Bench()
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    bench.hello()
    (order,) = bench.told(PrepareJob)
    assert bench.send(StoreReady(order.request, "job", "127.0.0.1", 20000, STORE)) == []
    assert bench.job.generation == 0
    bench.hello()
    bench.send(StoreReady(order.request, "job", "10.0.0.2", 20400, MOVED))
    assert (bench.job.generation, bench.job.tcp_store.address, bench.job.tcp_store.next_node) == (1, MOVED, "")


# --- the coordinator: the workers --------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["replace", "any-failed", "min-healthy"])
def test_a_job_of_one_host_is_started_again_without_a_charge(policy: str) -> None:
    bench = Bench(max_restarts=0, policy=policy)
    bench.run(wrapped=policy == "replace")
    restarted(bench)
    bench.hello()
    bench.send(NodeLeft("job", "n0"))
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)
    bench.hello()
    (stop,) = bench.told(StopWorkers)
    bench.send(WorkersStopped(stop.request, "job", 0))
    assert bench.job.state == "STARTING"
    assert [prepare.store for prepare in bench.told(PrepareJob)] == [True], "the record of the store is not relied on"


def test_the_surviving_node_continues_in_process_and_takes_over_the_store() -> None:
    bench = restarted(wide(2))
    bench.hello("n1")
    bench.hello("n0")
    effects = bench.send(NodeLeft("job", "n0"))
    assert [slot.node for slot in bench.job.slots] == ["n1", "n1"]
    assert [prepare.store for prepare in bench.told(PrepareJob, effects)] == [True]
    assert bench.job.tcp_store.next_node == "n1"
    bench.hello("n0")
    assert rosters(bench.said)[-1].placement == 2
    assert [slot.node for slot in bench.job.slots] == ["n0", "n0", "n1", "n1"]


@pytest.mark.parametrize("policy", ["any-failed", "min-healthy"])
def test_under_the_other_policies_all_are_restarted(policy: str) -> None:
    bench = wide(2, wrapped=False, policy=policy)
    restarted(bench)
    bench.hello("n0")
    bench.hello("n1")
    bench.send(NodeLeft("job", "n1"))
    assert bench.job.state == "RESTARTING"


def test_a_job_that_was_starting_waits_for_its_nodes() -> None:
    bench = Bench(max_restarts=0)
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    restarted(bench)
    bench.core.tick(bench.now + 0.1)
    assert bench.job.state == "STARTING"


def test_a_process_from_a_rebooted_host_is_accepted_although_its_clock_is_earlier() -> None:
    bench = Bench()
    bench.run()
    bench.send(WorkerStarted(0, "job", 0, "job/1", "before", 1, 9_000.0, "", "n0"))
    bench.send(NodeHello("n0", "another", "ipc:///a", 8), b"another")
    bench.send(WorkerStarted(0, "job", 0, "job/1", "after", 1, 12.0, "", "n0"), b"another")
    assert bench.job.processes["job/1"].incarnation == "after"


def test_the_shard_of_a_process_lost_in_a_reboot_goes_to_another_rank() -> None:
    bench = Bench(independent=True)
    bench.run(wrapped=False)
    for rank, incarnation in enumerate(("a", "b")):
        bench.send(WorkerStarted(0, "job", 0, f"job/{rank}", incarnation, 1, 1.0, "", "n0"))

    def lease(rank: int, incarnation: str) -> list[ShardLease | None]:
        consumer = f"{incarnation}#set/0"
        bench.send(OpenShards(1, "job", f"job/{rank}", consumer, "set", Dataset("set", 4, 4)))
        answers = bench.told(ShardAnswer, bench.send(LeaseShard(2, "job", f"job/{rank}", consumer, "set")))
        return [answer.lease for answer in answers]

    (first,) = lease(0, "a")
    assert first is not None
    assert lease(1, "b") == [None], "there is one shard"
    effects = bench.send(WorkerStarted(0, "job", 0, "job/0", "after", 1, 2.0, "", "n0"))
    given = [answer.lease for answer in bench.told(ShardAnswer, effects) if answer.lease]
    assert [granted.shard for granted in given] == [first.shard]


def test_queued_jobs_keep_their_order() -> None:
    core = Coordinator(1)
    for number, name in enumerate(("z", "y", "x")):
        core.handle(9_000.0 + number, b"operator", SubmitJob(1, of_a_job(name=name), name))
    again = Coordinator(2)
    again.restore(20.0, [(record(core.jobs[name]), []) for name in "xyz"])
    again.handle(21.0, b"node", NodeHello("n0", "i", "ipc:///a", 4))
    assert [again.jobs[name].state for name in "zyx"] == ["STARTING", "STARTING", "PENDING"]


def test_how_long_an_ended_job_ran_is_known_after_a_boot() -> None:
    bench = Bench()
    bench.now = 9_000.0
    bench.send(StopJob(2, "job", "enough"))
    bench.all_stopped()
    again = Coordinator(2)
    again.restore(20.0, [(record(bench.job), [])])
    assert status(again.jobs["job"], 25.0).running_for == pytest.approx(9_000.0)


# --- a job that cannot go on -------------------------------------------------------------------------------


def without_a_store(sequence: int) -> FailureEvent:
    text = "seamark.inprocess.exceptions.StoreUnreachableError: the job's TCPStore does not answer on 10.0.0.1:5"
    cause = Cause("exception", text=text, code=cause_codes.NO_STORE)
    failure = Failure("faulted", "job/0", "g0r0", 0, "n0", sequence, cause, 0.0, 0.0, 0.0, "")
    return FailureEvent("job", RANKS, 1, sequence, failure)


def test_ranks_without_a_store_trigger_a_check_and_finally_a_restart() -> None:
    bench = Bench()
    bench.run()
    (order,) = bench.told(PrepareJob, bench.core.from_lighthouse(bench.now, without_a_store(1)))
    bench.send(StoreReady(order.request, "job", "127.0.0.1", 20000, STORE))
    bench.now += STORE_PATIENCE / 2
    bench.core.from_lighthouse(bench.now, without_a_store(2))
    assert bench.job.state == "RUNNING"
    bench.now += STORE_PATIENCE / 2
    bench.core.from_lighthouse(bench.now, without_a_store(3))
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 1)
    assert "the job's TCPStore does not answer" in bench.job.texts.sentence


def test_a_job_whose_ranks_only_wait_makes_no_progress() -> None:
    bench = Bench()
    bench.run()
    bench.send(JobProgress("job", {"job/0": 3}, {}, committed={"job/0": 503}))
    assert status(bench.job, bench.now).step == 503, "the step of a live state is not that of the process"
    for _ in range(12):
        bench.now += 1.0
        bench.core.from_lighthouse(bench.now, EventBeat(1, {}, {"job": "waits for a rank"}))
    assert status(bench.job, bench.now).activity == IS_STALLED
    assert status(bench.job, bench.now).sentence.startswith("makes no progress: its ranks have waited for 11 s")
    bench.core.from_lighthouse(bench.now, EventBeat(1, {}, {}))
    assert status(bench.job, bench.now).activity == IS_RUNNING


# --- the lighthouse ----------------------------------------------------------------------------------------


def lost(nodes: list[str], heard: list[str], *, running: bool = True) -> set[str]:
    """Whom a new lighthouse calls lost of a job on these nodes, of which it hears some."""
    core = Lighthouse(2, 0.0)
    slots = [Slot(f"job/{rank}", rank, 0, node, rank) for rank, node in enumerate(nodes)]
    told = replace(of_a_group(0, min_members=1), slots=slots, running=running, submission="s", base_iteration=3)
    core.handle(0.0, b"c", told)
    for node in heard:
        core.handle(0.0, node.encode(), NodeHello(node, "i", f"tcp://{node}:1", 1))
        last = LastQuorum(0, "job", 0, 1, 3, 0, [slot.member for slot in slots], False, node)
        core.handle(0.0, node.encode(), last)
    found: set[str] = set()
    for tick in range(int(INTRODUCTION_TIME) + 2):
        for node in heard:
            core.nodes.nodes[node].last_beat = float(tick)
        published = [effect.message for effect in core.tick(float(tick)) if isinstance(effect, Publish)]
        found |= {event.failure.node for event in published if isinstance(event, FailureEvent)}
    return found


def test_a_node_lost_while_no_lighthouse_ran_is_reported_once() -> None:
    assert lost(["a", "b"], ["a"]) == {"b"}
    assert lost(["a", "b"], ["a", "b"]) == set()
    assert lost(["a", "b"], ["a"], running=False) == set(), "the coordinator waits for those of a job that starts"


def test_the_quorum_status_names_the_missing_ranks_and_their_nodes() -> None:
    bench = Members()
    bench.join(0, 1)
    bench.do(bench.group.tick(bench.now))
    assert bench.group.quorum.reason.startswith("waits for rank 2 on node n0, 3 on node n0: ")


def test_a_lighthouse_that_hears_too_few_nodes_declares_none_lost() -> None:
    assert lost(["a", "b"], []) == set()
    assert lost(["a", "b", "c"], ["a"]) == set()


def test_a_job_is_restarted_if_none_of_its_ranks_is_left() -> None:
    bench = wide(2)
    restarted(bench)
    for node in ("n0", "n1"):
        bench.hello(node)
        bench.send(NodeLeft("job", node))
    assert bench.job.state == "RESTARTING"
    bench.hello("n0")
    bench.hello("n1")
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0))
    (order,) = [prepare for prepare in bench.told(PrepareJob) if prepare.store]
    bench.send(StoreReady(order.request, "job", "127.0.0.1", 20000, STORE))
    start_all(bench)
    assert (bench.job.state, bench.job.generation, len(bench.job.slots)) == ("RUNNING", 1, 4)


def test_a_rank_that_was_lost_has_not_finished_because_the_others_have() -> None:
    """Rank 0 may have the results to merge once all shards are done."""
    bench = Bench(nodes=2, independent=True, min_nodes=2, max_nodes=2, nproc_per_node=1)
    bench.run(wrapped=False)
    bench.send(NodeLeft("job", "n0"))
    bench.exit(1, 0, completed=True)
    assert bench.job.state == "RUNNING"
    bench.hello("n0")
    assert [(slot.member, slot.node) for slot in bench.job.slots] == [("job/0", "n0"), ("job/1", "n1")]


@pytest.mark.parametrize(("status", "finished"), [(0, True), (UNKNOWN_STATUS, False)])
def test_a_rank_with_an_unknown_exit_status_does_not_count_as_finished(status: int, finished: bool) -> None:
    bench = Bench(independent=True)
    bench.run(wrapped=False)
    bench.send(WorkerStarted(0, "job", 0, "job/0", "a", 1, 1.0, "", "n0"))
    consumer = "a#set/0"
    bench.send(OpenShards(1, "job", "job/0", consumer, "set", Dataset("set", 4, 4)))
    (leased,) = bench.told(ShardAnswer, bench.send(LeaseShard(2, "job", "job/0", consumer, "set")))
    assert leased.lease is not None
    bench.send(CompleteShard(3, "job", "job/0", consumer, "set", 0, leased.lease.lease_id))
    bench.exit(0, status, replacement="" if finished else "next")
    assert bench.job.ranks.finished == ({"job/0"} if finished else set())
