"""Managers over real sockets and Gloo: the reference's test plan, and training that outlives kill -9."""

from __future__ import annotations

import _thread
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

import seamark
import seamarkd.lighthouse
from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    REPLICAS,
    Acknowledged,
    InjectFailure,
    LighthouseStatus,
    Message,
    StatusRequest,
)
from seamark.manager import Manager, Quorum, QuorumTimeout
from support.proofs import size
from support.replica_training import train_through_kills
from support.standalone import wait_for

pytestmark = pytest.mark.replicas

HEARTBEAT_TIMEOUT = 2.0
FAILURE_TICK = 0.1
SLOW_MACHINE = 10.0
"""Seconds a process group may take to be made; a caller's own time is 60."""
KILLS = size(1, 50)


@contextmanager
def lighthouse(**options: Any) -> Iterator[seamarkd.lighthouse.Served]:
    with seamarkd.lighthouse.serve(
        **{"heartbeat_timeout": HEARTBEAT_TIMEOUT, "failure_tick": FAILURE_TICK} | options
    ) as served:
        yield served


class Pair:
    """Two managers of a replica group each, with a TCPStore each, and threads to call them from."""

    def __init__(self, served: seamarkd.lighthouse.Served, **options: Any) -> None:
        self.threads = ThreadPoolExecutor(4)
        self.stores = {name: dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) for name in "AB"}
        self.managers = {
            name: seamark.Manager(
                replica_id=name,
                rank=0,
                world_size=1,
                store_addr="127.0.0.1",
                store_port=self.stores[name].port,
                lighthouse_addr=served.address,
                **{"use_async_quorum": False, "timeout": 20.0} | options,
            )
            for name in "AB"
        }

    def __getitem__(self, name: str) -> Manager:
        return self.managers[name]

    def start(self, name: str, **options: Any) -> Future[Quorum | None]:
        return self.threads.submit(self[name].start_quorum, **options)

    def both(self, what: Callable[[str], Any]) -> list[Any]:
        return list(self.threads.map(what, "AB"))

    def close(self) -> None:
        for manager in self.managers.values():
            manager.shutdown()
        self.threads.shutdown()


@contextmanager
def pair(served: seamarkd.lighthouse.Served, **options: Any) -> Iterator[Pair]:
    made = Pair(served, **options)
    try:
        # A quorum does not wait for a group whose first heartbeat is still on its way.
        wait_for("both heartbeats", lambda: sum(len(group.members) for group in status(served).groups) == 2)
        yield made
    finally:
        made.close()


def names(quorum: Quorum | None) -> list[str]:
    assert quorum is not None
    return [replica.replica_id for replica in quorum.participants]


def ask(served: seamarkd.lighthouse.Served, request: Message) -> Message:
    import zmq

    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.connect(served.address)
        socket.send_multipart(encode(request))
        assert socket.poll(5_000)
        return decode(socket.recv_multipart())


def status(served: seamarkd.lighthouse.Served) -> LighthouseStatus:
    answer = ask(served, StatusRequest(1))
    assert isinstance(answer, LighthouseStatus)
    return answer


def joined(served: seamarkd.lighthouse.Served) -> set[str]:
    """Who waits for a quorum, as ``seamark status`` would show it."""
    return {member.member for group in status(served).groups for member in group.members if member.joined}


def silence(manager: Manager) -> None:
    """The manager's heartbeats stop, as those of a process do that is frozen or gone; its sockets stay open."""
    control = manager._manager_thread
    assert control is not None
    control._core.tick = lambda now: []  # type: ignore[method-assign]
    control._core.wake_at = lambda: time.monotonic() + 0.05  # type: ignore[method-assign]


def speak(manager: Manager) -> None:
    """Ends its silence."""
    control = manager._manager_thread
    assert control is not None
    del control._core.tick, control._core.wake_at


@pytest.mark.parametrize("together", [True, False], ids=["at-once", "one-after-the-other"])
@pytest.mark.parametrize("ending", ["leave", "silence"])
def test_two_managers_form_a_quorum_and_the_one_that_is_left_goes_on_alone(together: bool, ending: str) -> None:
    before = threading.active_count()
    with lighthouse() as served, pair(served) as managers:
        first = managers.start("A", target_world_size=2)
        if not together:
            wait_for("A to wait", lambda: joined(served) == {"A"})
        second = managers.start("B", target_world_size=2)
        quorum = first.result()
        assert names(quorum) == names(second.result()) == ["A", "B"]
        assert quorum is not None
        managers.both(lambda name: managers[name].should_commit())

        if ending == "leave":
            managers["A"].shutdown()
        else:
            silence(managers["A"])
        began = time.monotonic()
        alone = managers["B"].start_quorum()
        waited = time.monotonic() - began
        assert names(alone) == ["B"]
        assert alone is not None
        assert alone.quorum_id > quorum.quorum_id
        assert waited < HEARTBEAT_TIMEOUT + 2 * FAILURE_TICK + SLOW_MACHINE
    wait_for("threads to end", lambda: threading.active_count() <= before, 10.0)


def test_a_call_that_waits_when_the_other_dies_returns_the_new_quorum() -> None:
    with lighthouse() as served, pair(served, min_replica_size=1, quorum_timeout=60.0) as managers:
        managers.both(lambda name: names(managers[name].start_quorum(target_world_size=2)))
        managers.both(lambda name: managers[name].should_commit())
        pending = managers.start("B")
        wait_for("B to wait", lambda: joined(served) == {"B"})
        managers["A"].shutdown()
        assert names(pending.result(timeout=10.0)) == ["B"]


def test_the_average_is_over_who_takes_part_and_a_newcomer_takes_the_state() -> None:
    states = {"A": torch.full((3,), 1.0), "B": torch.full((3,), 2.0)}

    with lighthouse() as served, ExitStack() as stack:
        managers = {}
        for name in "AB":

            def load(state: Any, name: str = name) -> None:
                states[name].copy_(state["weights"])

            managers[name] = stack.enter_context(
                seamark.Manager(
                    replica_id=name,
                    rank=0,
                    world_size=1,
                    lighthouse_addr=served.address,
                    use_async_quorum=False,
                    timeout=20.0,
                    state_dict=lambda name=name: {"weights": states[name]},
                    load_state_dict=load,
                )
            )
        threads = stack.enter_context(ThreadPoolExecutor(2))

        def step(name: str) -> tuple[list[float], bool]:
            managers[name].start_quorum(target_world_size=2)
            gradient = torch.full((2,), 1.0 if name == "A" else 3.0)
            managers[name].allreduce(gradient).wait()
            return gradient.tolist(), managers[name].should_commit()

        assert list(threads.map(step, "AB")) == [([2.0, 2.0], True)] * 2
        assert torch.equal(states["A"], states["B"]), "at step 0 all take the state of one"
        assert [managers[name].current_step() for name in "AB"] == [1, 1]
        assert {managers[name].participating_rank() for name in "AB"} == {0, 1}
        assert [managers[name].num_participants() for name in "AB"] == [2, 2]


def test_a_step_that_two_groups_did_without_each_other_leaves_them_with_one_state() -> None:
    """A commits step 1 with B, which doesn't, and is silent for a while, so that B does it alone."""
    states = {"A": torch.zeros(1), "B": torch.zeros(1)}
    with lighthouse() as served, ExitStack() as stack:
        managers = {
            name: stack.enter_context(
                seamark.Manager(
                    replica_id=name,
                    rank=0,
                    world_size=1,
                    lighthouse_addr=served.address,
                    use_async_quorum=False,
                    timeout=20.0,
                    state_dict=state.clone,
                    load_state_dict=state.copy_,
                )
            )
            for name, state in states.items()
        }
        threads = stack.enter_context(ThreadPoolExecutor(2))

        def step(name: str, together: bool = True, sound: bool = True) -> bool:
            manager = managers[name]
            manager.start_quorum(target_world_size=2 if together else 0)
            gradient = torch.tensor([1.0 if name == "A" else 3.0])
            manager.allreduce(gradient).wait()
            if not sound:
                manager.report_error(RuntimeError("a loss that is NaN"))
            committed = manager.should_commit()
            if committed:
                states[name] += gradient
            return committed

        assert list(threads.map(step, "AB")) == [True, True]
        assert list(threads.map(step, "AB", [True, True], [True, False])) == [True, False]
        silence(managers["A"])
        assert ask(served, InjectFailure(1, "default", REPLICAS, "A")) == Acknowledged(1)
        assert step("B", together=False)
        speak(managers["A"])
        assert (states["A"].item(), states["B"].item()) == (4.0, 5.0)
        assert [managers[name].current_step() for name in "AB"] == [2, 2]
        assert list(threads.map(step, "AB")) == [True, True]
        assert (states["A"].item(), states["B"].item()) == (7.0, 7.0), "the state of the later quorum"


def test_after_a_roll_back_the_next_step_is_committed() -> None:
    with (
        lighthouse() as served,
        seamark.Manager(
            replica_id="A", rank=0, world_size=1, lighthouse_addr=served.address, use_async_quorum=False, timeout=5.0
        ) as manager,
    ):
        for step in (0, 1, 2, 0, 1):
            manager.start_quorum(current_step=step)
            assert manager.should_commit()


def test_two_processes_under_one_name_and_a_quorum_that_nobody_can_form() -> None:
    with lighthouse() as served, pair(served, quorum_timeout=2.0, min_replica_size=1) as managers:
        managers.both(lambda name: managers[name].start_quorum(target_world_size=2))
        with (
            seamark.Manager(
                replica_id="A", rank=0, world_size=1, lighthouse_addr=served.address, use_async_quorum=False
            ) as impostor,
            pytest.raises(RuntimeError, match="replica_id A of job default is in use"),
        ):
            impostor.start_quorum()
        with pytest.raises(QuorumTimeout, match="no quorum was reached"):
            managers["A"].start_quorum(target_min_world_size=5)
        assert joined(served) == set(), "a caller that gave up is withdrawn"


def test_a_timeout_names_the_late_group_and_the_cure_works() -> None:
    with lighthouse() as served, pair(served, use_async_quorum=False) as managers:
        with pytest.raises(QuorumTimeout, match="waits for B: .* needs 2 of the 2 .* end the processes there"):
            managers["A"].start_quorum(timeout=1.0)
        managers["B"].shutdown()
        managers["A"].start_quorum()
        assert managers["A"].num_participants() == 1


def test_who_takes_part_is_answered_at_once() -> None:
    with lighthouse() as served, pair(served, use_async_quorum=True) as managers:
        one = managers["A"]
        one.start_quorum(target_world_size=2)
        wait_for("A to wait", lambda: joined(served) == {"A"})
        assert (one.num_participants(), one.participating_rank(), one.is_participating()) == (0, None, False)


def test_shutting_down_ends_a_call_that_waits() -> None:
    with lighthouse() as served, pair(served) as managers:
        pending = managers.start("A", target_world_size=2)
        wait_for("A to wait", lambda: joined(served) == {"A"})
        managers["A"].shutdown()
        with pytest.raises(RuntimeError, match="closed|shut down"):
            pending.result(timeout=5.0)


def test_a_shutdown_that_is_interrupted_is_completed_all_the_same() -> None:
    before = threading.active_count()
    with lighthouse() as served:
        manager = seamark.Manager(replica_id="A", lighthouse_addr=served.address, use_async_quorum=False)
        manager.start_quorum()
        cut = manager._group.cut

        def interrupted() -> None:
            _thread.interrupt_main()
            cut()

        manager._group.cut = interrupted  # type: ignore[method-assign]
        usual = signal.signal(signal.SIGINT, signal.default_int_handler)  # pytest-xdist's workers ignore it
        try:
            with pytest.raises(KeyboardInterrupt):
                manager.shutdown()
        finally:
            signal.signal(signal.SIGINT, usual)
        wait_for("A to have left", lambda: not status(served).groups[0].members, 10.0)
    wait_for("threads to end", lambda: threading.active_count() <= before, 10.0)


def test_a_manager_whose_making_is_interrupted_keeps_the_name_from_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*arguments: object) -> None:
        raise KeyboardInterrupt

    with lighthouse() as served:
        with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
            patched.setattr("seamark.manager.RankSession", interrupted)
            seamark.Manager(replica_id="A", lighthouse_addr=served.address)
        with seamark.Manager(replica_id="A", lighthouse_addr=served.address, use_async_quorum=False) as manager:
            assert names(manager.start_quorum()) == ["A"]


def test_nothing_is_configured_for_a_quorum_that_is_answered_while_the_manager_shuts_down() -> None:
    before = threading.active_count()
    with lighthouse() as served, pair(served, use_async_quorum=True, timeout=60.0) as managers:
        group, control = managers["A"]._group, managers["A"]._manager_thread
        configure, answered = group.configure, threading.Event()
        assert control is not None

        def late(*arguments: Any, **options: Any) -> None:
            answered.set()
            control._thread.join()
            configure(*arguments, **options)

        group.configure = late  # type: ignore[method-assign]
        managers["B"]._group.configure = lambda *_, **__: None  # type: ignore[method-assign]
        managers.both(lambda name: managers[name].start_quorum(target_world_size=2))
        assert answered.wait(30.0)
        managers.threads.submit(managers["A"].shutdown).result(timeout=SLOW_MACHINE)
        with pytest.raises(RuntimeError, match="shut down"):
            managers["A"].wait_quorum()
    wait_for("threads to end", lambda: threading.active_count() <= before, 10.0)


def test_one_manager_after_another_in_a_worker_of_an_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEAMARK_INCARNATION", "worker")
    incarnations = []
    with lighthouse() as served:
        for _ in range(2):
            with seamark.Manager(
                replica_id="A", lighthouse_addr=served.address, use_async_quorum=False, quorum_timeout=5.0
            ) as manager:
                assert names(manager.start_quorum()) == ["A"]
                incarnations += [member.incarnation for member in status(served).groups[0].members]
    processes = [incarnation.partition("#")[0] for incarnation in incarnations]
    assert processes == ["worker", "worker"], "the agent's word of the worker's death ends them"


def test_a_rank_finds_the_manager_that_was_started_anew_beside_a_living_store() -> None:
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def rank(number: int) -> Manager:
        return seamark.Manager(
            rank=number,
            world_size=2,
            store_addr="127.0.0.1",
            store_port=store.port,
            lighthouse_addr=served.address,
            use_async_quorum=False,
            quorum_timeout=5.0,
        )

    with lighthouse() as served, ThreadPoolExecutor(1) as threads:
        rank(0).shutdown()
        with rank(1) as early:
            pending = threads.submit(early.start_quorum)
            with rank(0) as anew:
                assert names(anew.start_quorum()) == names(pending.result()) == [anew.replica_id]


def test_a_member_that_is_lost_while_the_group_is_made_holds_up_nobody() -> None:
    """B never comes to the creation of the group: A is in it until the lighthouse says that B is gone."""
    with lighthouse() as served, pair(served, timeout=60.0) as managers:
        entered = threading.Event()
        release = threading.Event()
        make = managers["B"]._group._make

        def never_comes(*arguments: Any) -> Any:
            entered.set()
            release.wait(60.0)
            return make(*arguments)

        managers["B"]._group._make = never_comes  # type: ignore[method-assign]
        first = managers.start("A", target_world_size=2)
        second = managers.start("B", target_world_size=2)
        assert entered.wait(30.0)
        wait_for("A to make the group", lambda: managers["A"]._group._under_way is not None)
        silence(managers["B"])
        try:
            first.result(timeout=HEARTBEAT_TIMEOUT + 2 * FAILURE_TICK + 10.0)
            assert "lost while the process group was created" in str(managers["A"].errored())
            assert managers["A"].should_commit() is False
            assert names(managers["A"].start_quorum()) == ["A"]
        finally:
            managers["B"]._group.cut()
            release.set()
            second.exception(timeout=90.0)


def test_a_source_that_freezes_while_its_state_is_fetched_is_waited_for_until_it_is_lost() -> None:
    frozen, release = threading.Event(), threading.Event()

    def state() -> dict[str, Any]:
        frozen.set()
        release.wait(60.0)
        return {}

    with (
        lighthouse(heartbeat_timeout=0.5) as served,
        pair(served, timeout=60.0, state_dict=state, load_state_dict=dict) as managers,
    ):
        pending = {name: managers.start(name, target_world_size=2) for name in "AB"}
        try:
            assert frozen.wait(30.0)
            silence(managers["A"])  # whose state all take at step 0
            pending["B"].result(timeout=SLOW_MACHINE)
            assert "its process was lost" in str(managers["B"].errored())
        finally:
            release.set()


def test_a_source_without_a_process_group_gives_its_state_all_the_same() -> None:
    loaded = []
    with (
        lighthouse() as served,
        pair(served, timeout=60.0, state_dict=lambda: "state", load_state_dict=loaded.append) as managers,
    ):
        source, target = managers["A"]._group, managers["B"]._group  # all take the state of A at step 0
        configure_source, configure_target = source.configure, target.configure
        connected = threading.Event()

        def fail(*arguments: Any, **options: Any) -> None:
            configure_source(*arguments, **options)
            # If B's group failed too, B would not ask for the state in this step.
            assert connected.wait(SLOW_MACHINE)
            source.cut()
            raise RuntimeError("Connection reset by peer")

        def succeed(*arguments: Any, **options: Any) -> None:
            configure_target(*arguments, **options)
            connected.set()

        source.configure, target.configure = fail, succeed  # type: ignore[method-assign]
        pending = [managers.start(name, target_world_size=2) for name in "AB"]
        for one in pending:
            one.result(timeout=SLOW_MACHINE)
        assert "reset by peer" in str(managers["A"].errored())
        assert loaded == ["state"]


def test_without_a_lighthouse_the_caller_is_told_so() -> None:
    with lighthouse() as served:
        address = served.address
    with (
        seamark.Manager(
            replica_id="A", rank=0, world_size=1, lighthouse_addr=address, use_async_quorum=False, quorum_timeout=3.0
        ) as manager,
        pytest.raises(QuorumTimeout, match=f"lighthouse at {address} has not answered"),
    ):
        manager.start_quorum()


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ({"min_replica_size": 0}, "min_replica_size is 0"),
        ({"rank": 2}, "rank 2 is not in a replica group of world_size 1"),
        ({"lighthouse_heartbeat_interval_seconds": 30.0}, "lighthouse_heartbeat_interval_seconds is 30"),
        ({"lighthouse_join_timeout_seconds": 9.0, "quorum_timeout": 5.0}, "longer than quorum_timeout=5"),
        ({"state_dict": dict}, "give both state_dict and load_state_dict"),
        ({"lighthouse_join_timeout_seconds": -5.0}, "lighthouse_join_timeout_seconds is -5"),
        ({"timeout": 0}, "timeout is 0"),
        ({"quorum_timeout": float("nan")}, "quorum_timeout is nan"),
        ({"world_size_mode": "FIXED"}, "DYNAMIC, FIXED_WITH_SPARES"),
        ({"max_retries": -1}, "max_retries is -1"),
        ({"job": ""}, "job has 0 characters"),
        ({"replica_id": "x" * 201}, "replica_id has 201 characters"),
        ({"lighthouse_addr": None}, "no lighthouse"),
    ],
)
def test_arguments_that_can_not_work(arguments: dict[str, Any], sentence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SEAMARK_LIGHTHOUSE_ADDRESS", raising=False)
    with pytest.raises(ValueError, match=sentence):
        seamark.Manager(**{"lighthouse_addr": "tcp://127.0.0.1:1", "rank": 0, "world_size": 1} | arguments)


@pytest.mark.proof
def test_replicas_outlive_kill_and_end_with_equal_parameters(tmp_path: Path) -> None:
    train_through_kills(tmp_path, KILLS)
