"""A node saves the snapshots of a job that waits for another host."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import BeatAnswer, PrepareJob
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import SaveWhileWaiting
from seamarkd.agent.rules.state import Worker
from support.job_specs import job_spec


def agent(*, has_ranks: bool = True) -> Agent:
    core = Agent("here", lambda: "i0")
    core.from_coordinator(0.0, PrepareJob(3, job_spec(), store=False))
    if has_ranks:
        core.node.jobs["job"].workers["i0"] = Worker("job/0", "i0", 0)
    return core


def orders(core: Agent, seconds: str) -> dict[int, bool]:
    """The orders by their second. In ``seconds``, w is an answer that names the job, and . one that does not."""
    answers = (BeatAnswer(1, 1, True, ["job", "unknown"] * (letter == "w")) for letter in seconds)
    found = ((now, effect) for now, answer in enumerate(answers) for effect in core.from_coordinator(now, answer))
    return {now: effect.waits for now, effect in found if isinstance(effect, SaveWhileWaiting)}


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ("wwwwwwwwww", {5: True}),
        ("www.....www.....", {}),
        ("www..wwwww", {5: True}),
        ("wwwwww....wwwwww", {5: True, 9: False, 15: True}),
    ],
)
def test_each_longer_wait_starts_one_save(seconds: str, expected: dict[int, bool]) -> None:
    assert orders(agent(), seconds) == expected


def test_without_ranks_the_save_begins_at_once_and_goes_on() -> None:
    assert orders(agent(has_ranks=False), "wwwwww.....") == {0: True}


def test_a_silent_master_is_a_wait_too() -> None:
    core = agent()
    assert core.waiting.check_master(100.0) == [], "it has never answered"
    core.waiting.heard(100.0, [])
    assert [now for now in range(101, 120) if core.waiting.check_master(now)] == [108]
