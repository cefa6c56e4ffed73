"""SIGUSR1 and SIGUSR2 on their way from a launcher to the ranks: each rank that handles it gets it once."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    Beat,
    JobSignalled,
    Message,
    NodeHello,
    Refused,
    Roster,
    SignalJob,
    Slot,
    StopJob,
    StopWorkers,
    StoreAddress,
)
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect as AgentEffect
from seamarkd.agent.rules.effects import SignalWorker, ToCoordinator
from seamarkd.agent.rules.signals import REMEMBERED, Signals, handles
from seamarkd.agent.rules.state import ProcessId
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.cluster import NODE_SILENT, STOP_GRACE
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.failures.restart_limits import RestartBudget
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.parts import Origin, Restart
from support.job_specs import job_spec

SPEC = job_spec(min_nodes=2, max_nodes=2, nproc_per_node=2)
SLOTS = [Slot(f"job/{rank}", rank, rank % 2, f"n{rank // 2}", rank // 2) for rank in range(4)]
ORDER = SignalJob(7, "job", "first", "SIGUSR1")


def agent(handling: set[int]) -> Agent:
    """That of node n0, which has ranks 0 and 1 as processes 100 and 101."""
    made = Agent("n0", iter(("i0", "i1")).__next__)
    made.signals = Signals(made.node, lambda pid, signum: pid in handling and signum == signal.SIGUSR1)
    store = StoreAddress("127.0.0.1", 20002, "s")
    made.from_coordinator(
        0.0, Roster(1, "job", 0, "replace", 4, SLOTS, store, "127.0.0.1", 20000, -1, 30.0, 120.0, 2, SPEC)
    )
    for number in range(2):
        made.workers.started(0.0, "job", f"i{number}", ProcessId(100 + number), 0.0)
    return made


def answer(effects: list[AgentEffect]) -> Message:
    (told,) = [effect.message for effect in effects if isinstance(effect, ToCoordinator)]
    return told


def test_a_rank_gets_a_signal_once_and_one_without_a_handler_none() -> None:
    there = agent(handling={101})
    effects = there.from_coordinator(1.0, ORDER)
    assert [effect for effect in effects if isinstance(effect, SignalWorker)] == [
        SignalWorker("job", "job/1", "i1", signal.SIGUSR1, group=False)
    ]
    assert answer(effects) == JobSignalled(7, "job", "first", 1, 1, "n0")
    again = there.from_coordinator(2.0, replace(ORDER, request=8))
    assert again == [ToCoordinator(JobSignalled(8, "job", "first", 1, 1, "n0"))]
    assert len(there.from_coordinator(3.0, replace(ORDER, signal_id="second"))) == 2
    assert answer(there.from_coordinator(3.0, SignalJob(9, "gone", "third", "SIGUSR1"))) == JobSignalled(
        9, "gone", "third", 0, 0, "n0"
    )


def test_an_agent_remembers_only_the_latest_signal_ids() -> None:
    there = agent(handling={100, 101})
    for number in range(REMEMBERED + 1):
        there.from_coordinator(1.0, replace(ORDER, signal_id=str(number)))
    assert len(there.from_coordinator(2.0, replace(ORDER, signal_id=str(REMEMBERED)))) == 1
    assert len(there.from_coordinator(2.0, replace(ORDER, signal_id="0"))) == 3


@pytest.mark.parametrize("signum", [signal.SIGUSR1, signal.SIGUSR2])
def test_the_kernel_says_whether_a_process_handles_a_signal(signum: signal.Signals) -> None:
    program = (
        "import signal, sys; signal.signal(signal.SIGUSR2, lambda *_: 0); signal.signal(signal.SIGUSR1, signal.SIG_IGN)"
        "; print(flush=True); sys.stdin.read()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert handles(process.pid, signum) is (signum == signal.SIGUSR2)
        process.communicate()
    assert not handles(process.pid, signum)


def coordinator() -> Coordinator:
    """One whose job runs on two nodes."""
    made = Coordinator(1)
    for node in ("n0", "n1"):
        made.handle(0.0, node.encode(), NodeHello(node, "i", "ipc:///a", 2, "seamark 0.2.0"))
    made.jobs["job"] = Job(
        SPEC, Origin(0.0), Restart(RestartBudget(2)), state="RUNNING", generation=0, slots=list(SLOTS)
    )
    return made


def sent(effects: list[Effect]) -> list[tuple[bytes, Message]]:
    return [(effect.to, effect.message) for effect in effects if isinstance(effect, Send)]


def test_a_launcher_is_answered_once_all_nodes_have_delivered_its_signal() -> None:
    there = coordinator()
    assert sent(there.handle(1.0, b"person", ORDER)) == [(b"n0", ORDER), (b"n1", ORDER)]
    assert sent(there.handle(1.0, b"n1", JobSignalled(7, "job", "first", 2, 0, "n1"))) == []
    again = replace(ORDER, request=8)
    assert sent(there.handle(2.0, b"person", again)) == [(b"n0", again)], "a node that has answered is not asked again"
    done = JobSignalled(8, "job", "first", 3, 1)
    assert sent(there.handle(2.0, b"n0", JobSignalled(8, "job", "first", 1, 1, "n0"))) == [(b"person", done)]
    assert sent(there.handle(2.0, b"n0", JobSignalled(8, "job", "first", 1, 1, "n0"))) == []
    assert sent(there.handle(3.0, b"person", replace(ORDER, request=9))) == [(b"person", replace(done, request=9))]


def test_a_node_that_is_gone_is_not_waited_for() -> None:
    there = coordinator()
    assert len(sent(there.handle(1.0, b"person", ORDER))) == 2
    there.handle(1.0, b"n0", JobSignalled(7, "job", "first", 2, 0, "n0"))
    later = NODE_SILENT + 1.0
    there.handle(later - 1.0, b"n0", Beat("n0", "i", 1))
    assert sent(there.handle(later, b"person", ORDER)) == [(b"person", JobSignalled(7, "job", "first", 2, 0))]


def test_a_signal_for_an_unknown_job_is_refused() -> None:
    ((_, refused),) = sent(coordinator().handle(1.0, b"person", replace(ORDER, job="other")))
    assert isinstance(refused, Refused)
    assert refused.code == "UNKNOWN_JOB"


def test_an_order_to_stop_may_leave_the_workers_more_time() -> None:
    limits = {}
    for grace in (0.0, 30.0):
        there = coordinator()
        orders = [message for _, message in sent(there.handle(1.0, b"person", StopJob(1, "job", "enough", grace)))]
        limits[grace] = {order.grace for order in orders if isinstance(order, StopWorkers)}
        assert there.jobs["job"].ranks.stop_deadline == 1.0 + (grace or STOP_GRACE) + NODE_SILENT
    assert limits == {0.0: {STOP_GRACE}, 30.0: {30.0}}


def test_ctrl_c_and_the_kill_that_follows_reach_every_node() -> None:
    there, first = coordinator(), StopJob(1, "job", "Ctrl-C", 30.0, preempted=True, interrupt=True)

    def orders(request: StopJob) -> list[tuple[bool, bool, bool]]:
        messages = [message for _, message in sent(there.handle(1.0, b"operator", request))]
        return [(one.interrupt, one.kill, one.no_save) for one in messages if isinstance(one, StopWorkers)]

    assert orders(first) == [(True, False, False)] * 2
    assert orders(first) == []
    assert orders(replace(first, kill=True)) == [(False, True, False)] * 2
