"""The coordinator keeps a job's shared state, and moves its TCPStore when a node is lost."""

from __future__ import annotations

from seamark._protocol.messages import (
    Acknowledged,
    NodeHello,
    PrepareFailed,
    PrepareJob,
    Roster,
    SharedState,
    StoreLost,
    StoreReady,
    WorkerRegistered,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.effects import Persist, ToLighthouse
from seamarkd.coordinator.model.jobs.record import record
from support.coordinator_bench import (
    MOVED,
    STORE,
    Bench,
    lost_node,
    spread,
)


def test_the_newest_shared_state_is_persisted_and_sent_with_the_roster() -> None:
    bench = Bench()
    bench.run()
    effects = bench.send(SharedState("job", "job/0", "g0r0", 2, "two"))
    assert [effect.record.state_text for effect in effects if isinstance(effect, Persist)] == ["two"]
    assert bench.send(SharedState("job", "job/1", "g0r1", 1, "one")) == [], "an older one, come late"
    again = Coordinator(2)
    again.restore(bench.now, [(record(bench.job), [])])
    assert again.jobs["job"].script.state_version == 2
    bench.exit(0, 1)
    bench.all_stopped()
    (roster,) = (effect.message for effect in bench.said if isinstance(effect, ToLighthouse))
    assert isinstance(roster, Roster)
    assert roster.state == "two"


def test_a_store_whose_host_was_lost_is_started_on_another_node() -> None:
    bench = spread()
    effects = bench.core.from_lighthouse(bench.now, lost_node("n0", 0, 1))
    (order,) = bench.told(PrepareJob, effects)
    assert order.store
    assert "starts another TCPStore on node n1" in bench.job.texts.sentence
    bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.ranks.roster_request))
    moved = bench.send(StoreReady(order.request, "job", "10.0.0.2", 20400, MOVED))
    (lost,) = (effect.message for effect in moved if isinstance(effect, ToLighthouse))
    assert isinstance(lost, StoreLost)
    assert (lost.store, lost.node) == (MOVED, "n1")
    assert {(roster.store, roster.store_node, roster.master_port) for roster in bench.told(Roster, moved)} == {
        (MOVED, "n1", 20400)
    }
    assert [effect.record.store_node for effect in moved if isinstance(effect, Persist)] == ["n1"]
    bench.now += 5.0
    assert lost in [effect.message for effect in bench.core.tick(bench.now) if isinstance(effect, ToLighthouse)]
    bench.core.from_lighthouse(bench.now, Acknowledged(lost.request))
    bench.now += 5.0
    messages = [effect.message for effect in bench.core.tick(bench.now) if isinstance(effect, ToLighthouse)]
    assert not any(isinstance(message, StoreLost) for message in messages)


def test_a_node_that_does_not_answer_is_asked_again_and_one_that_is_gone_no_more() -> None:
    bench = spread()
    bench.core.from_lighthouse(bench.now, lost_node("n0", 0, 1))
    bench.now += 5.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != []
    bench.now += 60.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) == [], "nobody is there"
    bench.hello("n1")
    bench.now += 5.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != []


def test_the_loss_of_another_node_moves_no_store() -> None:
    bench = spread()
    assert bench.told(PrepareJob, bench.core.from_lighthouse(bench.now, lost_node("n1", 1, 1))) == []


def test_a_node_that_can_not_have_the_store_is_asked_after_the_others() -> None:
    bench = Bench(nodes=3, min_nodes=1, max_nodes=3, nproc_per_node=1)
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    bench.said = bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.ranks.roster_request))
    for rank in range(3):
        bench.send(WorkerStarted(0, "job", 0, f"job/{rank}", f"g0r{rank}", 100 + rank, 0.0, ""))
    bench.send(WorkerRegistered("job", "job/0", "i"))
    bench.core.from_lighthouse(bench.now, lost_node("n0", 0, 1))
    assert bench.job.tcp_store.next_node == "n1"
    (order,) = bench.told(
        PrepareJob, bench.send(PrepareFailed(bench.job.ranks.request, "job", "node n1: port 5 is in use"))
    )
    assert (bench.job.tcp_store.next_node, order.store) == ("n2", True)
    bench.send(PrepareFailed(bench.job.ranks.request, "job", "node n2: port 5 is in use"))
    assert "node n1: port 5 is in use; node n2: port 5 is in use" in bench.job.texts.sentence
    bench.now += 4.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != [], "and again"


def test_the_store_moves_from_a_silent_node_that_has_no_member() -> None:
    bench = spread()
    bench.now += 5.0
    bench.hello("n1")
    bench.now += 6.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != []
    assert bench.job.tcp_store.next_node == "n1"


def test_a_restarted_coordinator_announces_the_store_and_does_not_move_it() -> None:
    bench = spread()
    again = Coordinator(2)
    again.restore(100.0, [(record(bench.job), [])])
    again.handle(100.1, b"node", NodeHello("n1", "i", "ipc:///a", 8))
    assert [
        effect for effect in again.tick(100.2) if isinstance(effect, Send) and isinstance(effect.message, PrepareJob)
    ] == []
    again.handle(109.0, b"node", NodeHello("n0", "i", "ipc:///a", 8))
    again.handle(109.0, b"node", StoreReady(again.jobs["job"].ranks.request, "job", "127.0.0.1", 20000, STORE))
    messages = [effect.message for effect in again.tick(111.0) if isinstance(effect, ToLighthouse)]
    assert [message.store for message in messages if isinstance(message, StoreLost)] == [STORE]
