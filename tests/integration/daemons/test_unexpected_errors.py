"""An exception that no code of a daemon expects ends the start of a job with that error."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.standalone import standalone, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

# The steps of a start, and a function that each of them calls.
STEPS = {
    "a message to the agent": "seamarkd.agent.rules.stores:Stores.prepare",
    "the agent's start of a keeper": "seamarkd.agent.actions.keepers:Keepers._spawn",
    "the agent's start of a worker": "seamarkd.agent.actions.start_workers:WorkerStarter._fork",
    "a request to the keeper": "seamark_keeper.server.launch:Launcher.launch",
    "the submission": "seamarkd.coordinator.handlers.user_requests:UserRequests.submit",
    "the placement": "seamarkd.coordinator.handlers.lifecycle:Lifecycle.prepare",
    "a report to the coordinator": "seamarkd.coordinator.handlers.lifecycle:Lifecycle.store_ready",
    "a message without a job": "seamarkd.coordinator.handlers.lighthouse_events:LighthouseEvents._acknowledged",
    "the coordinator's commits": "seamarkd.coordinator.storage.sqlite:Database.commit",
    "the roster at the lighthouse": "seamarkd.lighthouse.core:Lighthouse._roster",
    "the first quorum": "seamarkd.lighthouse.session:Session.advance",
}
INTRODUCTION = "seamarkd.coordinator.handlers.nodes:Nodes.hello"
TIMERS = ("seamarkd.coordinator.core:Coordinator.tick", "seamarkd.agent.rules.reports:Reports.due")
SITE = """
import importlib.machinery, pathlib, sys

switch = pathlib.Path(__file__).with_name("broken")

def breakable(target, function):
    def call(*arguments, **more):
        if switch.read_text() == target:
            with switch.with_name("raised").open("a") as raised:
                print(target, file=raised)
            raise ZeroDivisionError("a bug")
        return function(*arguments, **more)
    return call

def exec_module(loader, module, usual=importlib.machinery.SourceFileLoader.exec_module):
    usual(loader, module)
    for target in TARGETS:
        where, _, name = target.partition(":")
        if where == module.__name__:
            owner, method = name.split(".")
            owner = getattr(module, owner)
            setattr(owner, method, breakable(target, getattr(owner, method)))

importlib.machinery.SourceFileLoader.exec_module = exec_module
"""
WRAPPED = "import seamark\nseamark.Wrapper()(lambda: None)()\n"
ERROR = "ZeroDivisionError: a bug"
PATIENCE = 30.0


class Bugs:
    """Makes a function raise an exception, in each Python that has this directory in its ``PYTHONPATH``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.script = directory / "wrapped.py"
        self.script.write_text(WRAPPED)
        (directory / "sitecustomize.py").write_text(f"TARGETS = {[*STEPS.values(), INTRODUCTION, *TIMERS]}\n{SITE}")
        (directory / "broken").write_text("")

    def count(self, function: str) -> int:
        """How often the function has raised its exception."""
        raised = self.directory / "raised"
        return raised.read_text().count(function) if raised.exists() else 0

    @contextlib.contextmanager
    def at(self, function: str) -> Iterator[None]:
        (self.directory / "broken").write_text(function)
        try:
            yield
        finally:
            (self.directory / "broken").write_text("")


@pytest.fixture(scope="module")
def bugs(tmp_path_factory: pytest.TempPathFactory) -> Bugs:
    return Bugs(tmp_path_factory.mktemp("bugs"))


@pytest.fixture(scope="module")
def daemons(tmp_path_factory: pytest.TempPathFactory, bugs: Bugs) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("s"), agents=1, env={"PYTHONPATH": str(bugs.directory)}) as made:
        yield made


@pytest.mark.parametrize(
    "function", [STEPS["the agent's start of a keeper"], STEPS["the roster at the lighthouse"], INTRODUCTION]
)
def test_a_standalone_job_ends_with_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bugs: Bugs, function: str
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(bugs.directory))
    with bugs.at(function), standalone(tmp_path, "--preload", "none", script=bugs.script) as run:
        assert run.finish(PATIENCE) == 1
        assert f"job job failed: unexpected error in a daemon: {ERROR}" in run.text()


@pytest.mark.parametrize("step", STEPS)
def test_a_job_of_a_suite_ends_with_the_error(tmp_path: Path, bugs: Bugs, daemons: Suite, step: str) -> None:
    options = ("--preload", "none")
    with (
        bugs.at(STEPS[step]),
        contextlib.closing(daemons.run(tmp_path, *options, name=tmp_path.name, script=bugs.script)) as run,
    ):
        # Before its first quorum the worker imports torch, which may take half a minute beside other tests.
        assert run.finish(3 * PATIENCE) in (1, 78)
        daemon = STEPS[step].replace("seamark_", "seamarkd.").split(".")[1].replace("keeper", "fork server")
        assert f"unexpected error in the {daemon}: {ERROR}" in run.text()
    wait_for("the job's keeper to end", lambda: not daemons.keepers(run.name))
    daemons.wait_healthy()


def test_a_running_job_and_the_timers_of_the_daemons_survive_errors(tmp_path: Path, bugs: Bugs, daemons: Suite) -> None:
    endless = ("--steps", "99999", "--pause", "0.01")
    with contextlib.closing(daemons.run(tmp_path, "--nproc-per-node", "2", arguments=endless)) as run:
        pids = [run.wait_step(rank, 1, iteration=0)["pid"] for rank in range(2)]
        for timer in TIMERS:
            with bugs.at(timer):
                wait_for("the timer to run after its error", lambda timer=timer: bugs.count(timer) >= 2, PATIENCE)
        assert [run.pid(rank) for rank in range(2)] == pids, "the errors have cost a process"
        run.kill(1)
        assert run.wait_step(1, 1, iteration=1)["pid"] != pids[1]
        assert run.wait_step(0, 1, iteration=1)["pid"] == pids[0]
