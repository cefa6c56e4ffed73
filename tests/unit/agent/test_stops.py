"""If an agent fails to stop a job, it logs the errors, and the job still ends on this node."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
from pathlib import Path

import pytest

from seamark._base.oom_kills import OomKills
from seamark._protocol.messages import PrepareJob, StopWorkers, WorkersStopped
from seamarkd.agent.actions.checkpoints import CheckpointNews
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.orphans import open_process
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob, RunningJobs, Tasks
from seamarkd.agent.actions.stop import Stopper
from seamarkd.agent.host.log_limits import LogWatch
from seamarkd.agent.host.state_directory import JobRecords
from seamarkd.agent.keeper.base.processes import start_time
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect, EndGrace, SkipSave, StopJobHere, ToCoordinator
from seamarkd.agent.rules.state import ProcessId
from support.job_specs import job_spec

SPEC = job_spec(max_restarts=0)


def refuse(_pid: int, _number: int) -> None:
    raise PermissionError(errno.EPERM, "Operation not permitted")


def test_a_stop_that_fails_is_logged_and_reported_as_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The agent has no free descriptor for the keeper, and the worker runs as another user."""

    async def scenario() -> list[Effect]:
        core = Agent("here", lambda: "i0")
        core.from_coordinator(0.0, PrepareJob(3, SPEC, store=False))
        *_, order = core.from_coordinator(0.0, StopWorkers(7, "job", 0, 0.0, final=True))
        assert isinstance(order, StopJobHere)
        jobs = RunningJobs(core.node, JobRecords(tmp_path), LogWatch(1 << 20))
        performed: list[Effect] = []
        context = AgentContext(core, jobs, Tasks(), performed.extend)
        checkpoints = CheckpointNews(jobs, lambda job: "", lambda message: None)
        exits = Exits(context, OomKills(None), checkpoints, lambda job, incarnation: tmp_path / incarnation)
        unreachable: asyncio.Future[KeeperClient] = asyncio.get_running_loop().create_future()
        unreachable.set_exception(OSError(errno.EMFILE, "Too many open files"))
        running = jobs.add("job", RunningJob(unreachable, str(tmp_path / "keeper")))
        process = subprocess.Popen(["sleep", "60"], start_new_session=True)
        handle = open_process("job/0", "i0", ProcessId(process.pid, start_time(process.pid)))
        assert handle is not None
        try:
            exits.watch_orphan("job", running, handle)
            with monkeypatch.context() as denied:
                denied.setattr(os, "killpg", refuse)
                await Stopper(context, exits, checkpoints).stop(order)
        finally:
            process.kill()
            process.wait()
            handle.close()
        assert jobs.get("job") is None
        return performed

    performed = asyncio.run(scenario())
    told = [effect.message for effect in performed if isinstance(effect, ToCoordinator)]
    assert told == [WorkersStopped(7, "job", 0)]
    assert "can't stop the workers: [Errno 24] Too many open files" in caplog.text
    assert "Operation not permitted" in caplog.text


def test_a_later_order_skips_the_last_save_for_good() -> None:
    core, order = Agent("here", lambda: "i0"), StopWorkers(7, "job", 0, 0.0, final=True)
    core.from_coordinator(0.0, PrepareJob(3, SPEC, store=False))
    core.from_coordinator(0.0, order)
    assert core.stops.wants_save("job")
    assert SkipSave("job") in core.from_coordinator(0.0, StopWorkers(7, "job", 0, 0.0, final=True, no_save=True))
    core.from_coordinator(0.0, order)
    assert not core.stops.wants_save("job")


def test_ctrl_c_interrupts_the_workers_once_and_a_later_order_kills_them() -> None:
    core, order = Agent("here", lambda: "i0"), StopWorkers(7, "job", 0, 30.0, final=True, interrupt=True)
    core.from_coordinator(0.0, PrepareJob(3, SPEC, store=False))
    assert core.from_coordinator(0.0, order)[1:] == [StopJobHere("job", 0, 30.0, final=True, interrupt=True)]
    assert core.from_coordinator(1.0, order)[1:] == []
    assert core.from_coordinator(2.0, StopWorkers(7, "job", 0, 10.0, final=True, kill=True))[1:] == [EndGrace("job")]
    assert core.stops.wants_save("job")


@pytest.mark.parametrize(("own", "notice", "grace"), [("", 30, 30), ("5", 30, 5), ("90", 60, 90), ("90", 115, 115)])
def test_workers_of_a_node_that_drains_have_their_jobs_time_to_save(own: str, notice: float, grace: float) -> None:
    core = Agent("here", lambda: "i0")
    core.from_coordinator(0.0, PrepareJob(3, job_spec(env={"SEAMARK_SAVE_TIMEOUT": own}), store=False))
    core.node.drain("spot", notice)
    assert core.node.grace_of("job") == grace


def answers(effects: list[Effect]) -> list[int]:
    """The numbers of the stop orders that these effects answer."""
    messages = (effect.message for effect in effects if isinstance(effect, ToCoordinator))
    return [message.request for message in messages if isinstance(message, WorkersStopped)]


def leaving_agent() -> Agent:
    """An agent whose job has begun its last stop here."""
    core = Agent("here", lambda: "i0")
    core.from_coordinator(0.0, PrepareJob(3, SPEC, store=False))
    core.stops.stop(StopWorkers(0, "job", 0, 5.0, final=True))
    return core


@pytest.mark.parametrize("is_order_first", [True, False])
def test_a_restart_does_not_wait_for_the_write_of_a_state_that_was_handed_over(is_order_first: bool) -> None:
    core = leaving_agent()
    events = [
        lambda: core.from_coordinator(0.0, StopWorkers(7, "job", 0, 0.0, final=False)),
        lambda: core.stops.handed_over("job"),
    ]
    assert [answers(event()) for event in (events if is_order_first else reversed(events))] == [[], [7]]
    assert answers(core.stopped(1.0, "job", final=True)) == [0]


def test_the_end_of_a_job_waits_for_that_write() -> None:
    core = leaving_agent()
    core.from_coordinator(0.0, StopWorkers(7, "job", 0, 0.0, final=False))
    core.from_coordinator(0.0, StopWorkers(8, "job", 0, 0.0, final=True))
    assert answers(core.stops.handed_over("job")) == []
    assert answers(core.stopped(1.0, "job", final=True)) == [8]


@pytest.mark.parametrize("has_handed_over", [True, False])
@pytest.mark.parametrize("goes_on", [True, False])
def test_a_write_is_called_off_only_if_the_job_goes_on_with_its_state(has_handed_over: bool, goes_on: bool) -> None:
    core = leaving_agent()
    if has_handed_over:
        core.stops.handed_over("job")
    effects = core.from_coordinator(0.0, StopWorkers(0, "job", 0, 0.0, final=True, goes_on=goes_on))
    assert (SkipSave("job") in effects) == (has_handed_over and goes_on)
