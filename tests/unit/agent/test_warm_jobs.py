"""An agent's rules as a warm spare, and while its ranks stay for one."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    DrainNode,
    KeepWarm,
    PrepareJob,
    StopWorkers,
    WarmOrder,
    WarmReport,
    Welcome,
    WorkerExited,
    WorkersStopped,
)
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect, EndWorker, StartKeeper, StopJobHere, ToCoordinator, WarmUp
from seamarkd.agent.rules.spares import ANSWER_TIMEOUT, LONGEST_STAY, time_to_stay
from seamarkd.agent.rules.state import Job
from support.agent_bench import NOW, Bench, roster, spec, started, to_coordinator

WELCOME = Welcome(1)
KEEP_WARM = KeepWarm("job", spec(), "127.0.0.1")


def warm() -> Agent:
    agent = Agent("here", iter("abcdef").__next__)
    agent.from_coordinator(NOW, WELCOME)
    assert agent.from_coordinator(NOW, KEEP_WARM) == [WarmUp(KEEP_WARM), report(job="starting")]
    assert agent.spares.ready("job") == [report(job="ready")]
    return agent


def report(**jobs: str) -> ToCoordinator:
    return ToCoordinator(WarmReport("here", jobs))  # type: ignore[arg-type]


def stops(effects: list[Effect]) -> bool:
    return any(isinstance(effect, StopJobHere) and effect.final for effect in effects)


def graces(effects: list[Effect]) -> list[float]:
    return [effect.grace for effect in effects if isinstance(effect, EndWorker)]


def training(*, wrapped: bool = True) -> Bench:
    bench = Bench(wrapped=wrapped)
    bench.agent.from_coordinator(NOW, WELCOME)
    return bench


def draining(*, wrapped: bool = True) -> Bench:
    bench = training(wrapped=wrapped)
    assert not graces(bench.agent.from_coordinator(NOW, DrainNode(1, "here", "why")))
    assert to_coordinator(bench.agent.from_coordinator(NOW, WELCOME), WarmReport)[0].staying == ["job"]
    return bench


def test_a_roster_takes_over_the_warm_keeper_and_a_late_order_to_give_up_does_nothing() -> None:
    agent = warm()
    effects = agent.from_coordinator(NOW, roster())
    assert (started(effects), stops(effects)) == (["job/0", "job/1"], False)
    assert agent.from_coordinator(NOW, WarmOrder("job", "give-up")) == [report()]
    assert agent.from_coordinator(NOW, KEEP_WARM) == [report(job="failed")]
    assert agent.spares.failed("job") == []


def test_another_job_of_the_same_name_gets_a_keeper_of_its_own() -> None:
    agent, other = warm(), replace(spec(), python="another")
    assert stops(agent.from_coordinator(NOW, PrepareJob(1, other, store=False)))
    assert StartKeeper("job") in agent.stopped(NOW, "job", final=True)
    assert (agent.node.spec("job"), agent.spares.is_warm("job")) == (other, False)


@pytest.mark.parametrize("order", [WarmOrder("job", "give-up"), DrainNode(1, "here", "why")])
def test_a_warm_keeper_ends_by_order_and_at_a_drain(order: WarmOrder) -> None:
    agent = warm()
    assert stops(agent.from_coordinator(NOW, order))
    assert not to_coordinator(agent.stopped(NOW, "job", final=True), WorkersStopped)
    assert not agent.node.jobs


def test_an_order_for_the_ranks_that_were_here_once_leaves_the_warm_keeper_alone() -> None:
    assert not stops(warm().from_coordinator(NOW, StopWorkers(0, "job", 0, 10.0, final=True)))


def test_no_failure_of_a_warm_keeper_is_reported_as_one_of_the_job() -> None:
    agent = warm()
    assert agent.stores.interrupted("job", "a bug") == agent.stores.interrupted("", "a bug") == []
    effects = agent.spares.failed("job")
    assert stops(effects)
    assert [effect for effect in effects if isinstance(effect, ToCoordinator)] == [report(job="failed")]


@pytest.mark.parametrize("given_up", [False, True])
def test_a_restarted_agent_ends_a_warm_keeper_and_starts_another_if_it_is_asked(given_up: bool) -> None:
    agent = Agent("here", lambda: "i")
    assert stops(agent.adopt(NOW, Job("job", spec(), warm="starting"), {}))
    assert agent.from_coordinator(NOW, WELCOME) == [report()]
    assert agent.from_coordinator(NOW, KEEP_WARM) == []
    if given_up:
        agent.from_coordinator(NOW, WarmOrder("job", "give-up"))
    assert (WarmUp(KEEP_WARM) in agent.stopped(NOW, "job", final=True)) is not given_up


def test_ranks_stay_until_they_are_told_to_move_and_have_their_whole_grace_then() -> None:
    agent = draining().agent
    assert agent.spares.tick(NOW + 60.0) == []
    assert not graces(agent.from_coordinator(NOW, DrainNode(2, "here", "again")))
    assert graces(agent.from_coordinator(NOW + 60.0, WarmOrder("job", "move"))) == [30.0, 30.0]
    assert not graces(agent.from_coordinator(NOW + 61.0, WarmOrder("job", "move")))


def test_ranks_do_not_stay_for_ever_nor_without_a_coordinator() -> None:
    assert graces(draining().agent.spares.tick(NOW + LONGEST_STAY)) == [30.0, 30.0]
    assert graces(Bench().agent.from_coordinator(NOW, DrainNode(1, "here", "why"))) == [30.0, 30.0]
    agent = training().agent
    agent.spares.notice(NOW, "spot", 115.0)
    assert graces(agent.spares.tick(NOW + ANSWER_TIMEOUT)) == [110.0, 110.0]


@pytest.mark.parametrize(("grace", "stay"), [(0.0, 0.0), (30.0, 0.0), (36.0, 6.0), (120.0, 40.0), (300.0, 100.0)])
def test_a_notice_leaves_most_of_its_time_to_save(grace: float, stay: float) -> None:
    assert time_to_stay(grace) == stay
    for agent in (training().agent, draining().agent):
        effects = agent.spares.notice(NOW, "spot", grace)
        agent.from_coordinator(NOW, WELCOME)
        if stay:
            assert not graces([*effects, *agent.spares.tick(NOW + stay - 0.1)])
            effects = agent.spares.tick(NOW + stay)
        assert graces(effects) == [grace - stay] * 2


def test_no_rank_stays_if_the_host_may_go_sooner_than_the_notice_says() -> None:
    for agent in (training().agent, draining().agent):
        assert graces(agent.spares.notice(NOW, "preempted", 145.0, at_once=True)) == [145.0] * 2


def test_undrain_keeps_the_ranks_unless_the_host_goes_away() -> None:
    agent, undo = draining().agent, DrainNode(2, "here", "", undo=True)
    assert not graces([*agent.from_coordinator(NOW, undo), *agent.spares.tick(NOW + LONGEST_STAY)])
    agent.spares.notice(NOW, "spot", 115.0)
    assert len(graces(agent.from_coordinator(NOW, undo))) == 2


def test_when_a_staying_rank_dies_the_others_leave_too() -> None:
    effects = draining().die()
    assert [effect.incarnation for effect in effects if isinstance(effect, EndWorker)] == ["i1"]


def test_a_staying_rank_that_ends_by_itself_has_completed_and_the_store_stays() -> None:
    bench = draining(wrapped=False)
    effects = [*bench.exit(0), *bench.exit(0, "i1")]
    assert [report.completed for report in to_coordinator(effects, WorkerExited)] == [True, True]
    assert not stops(effects)
    assert stops(bench.agent.from_coordinator(NOW, WarmOrder("job", "move")))
