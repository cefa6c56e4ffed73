"""How long a rank may stand at a line, by its own counts and the rule of its agent, on a virtual clock."""

from __future__ import annotations

import math

import pytest

from seamark._worker.activity.progress import Phase, ProgressPage, Timeouts, name_words
from seamark._worker.hangs import slow_lines
from seamark._worker.hangs.callstack import StackFrame
from seamark._worker.host.host_memory import HostMemory
from seamarkd.agent.rules.hang import HangWatch, Reading

UPLOAD, LOAD = [StackFrame("train.py", 7, "upload")], [StackFrame("train.py", 3, "load")]


class Rank:
    def __init__(self, is_wrapped: bool) -> None:
        self.is_wrapped = is_wrapped
        self.page = ProgressPage.from_env(environ={})
        self.page.timeouts = Timeouts(idle=60.0, stepless=3600.0)
        self.page.enter(Phase.WORKING)
        self.lines, self.watch = slow_lines.SlowLines(self.page, 0), HangWatch()
        self.now = 0
        self.calls: list[StackFrame] = []
        self.told: set[str] = set()

    def step(self, *places: list[StackFrame], seconds: float = math.inf) -> int | None:
        """Stands at each place for a time. Returns after how many seconds that was a hang."""
        self.page.ping()
        began = self.now + 1
        for number, calls in enumerate(places, 1):
            self.calls = calls
            while self.now < began + number * seconds:
                self.now += 1
                self.lines.look(self.now)
                reading = Reading.of(self.page, stopped=False, traced=False, worked=False, given_up=-1)
                if self.watch.look(self.now, reading):
                    self.restart()
                    return self.now - began
        return None

    def restart(self) -> None:
        # A rank may hear of one hang several times.
        for _ in range(2):
            self.lines.hung()
            self.lines.look(self.now)
        self.page.iteration += 1
        self.page.enter(Phase.WORKING)
        if not self.is_wrapped:
            self.lines = slow_lines.SlowLines(self.page, 0)


@pytest.fixture(params=[False, True], ids=["new processes", "in process without host memory"])
def rank(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Rank:
    rank, memory = Rank(request.param), None if request.param else HostMemory.private()
    monkeypatch.setattr(slow_lines, "rank_memory", lambda: memory)
    monkeypatch.setattr(slow_lines, "main_calls", lambda: rank.calls)
    monkeypatch.setattr(slow_lines, "tell_user", rank.told.add)
    return rank


def test_a_slow_line_costs_two_restarts_and_keeps_its_time_after_real_hangs(rank: Rank) -> None:
    assert [rank.step(UPLOAD, seconds=500) for _ in range(4)] == [60, 60, None, None]
    assert [rank.step(LOAD), rank.step(UPLOAD), rank.step(UPLOAD, seconds=500)] == [60, 1800, None]
    (text,) = rank.told
    assert all(words in text for words in ("train.py:7 in upload", "1800 s", "seamark.section"))


def test_the_time_holds_for_the_rest_of_the_step(rank: Rank) -> None:
    assert [rank.step(UPLOAD, LOAD, seconds=100) for _ in range(3)] == [60, 60, None]


def test_an_endless_hang_gets_more_time_only_once(rank: Rank) -> None:
    assert [rank.step(UPLOAD) for _ in range(7)] == [60, 60, 1800, 60, 60, 60, 60]


@pytest.mark.parametrize("file", ["/x/torch/distributed/distributed_c10d.py", "/x/torch/autograd/graph.py"])
def test_a_rank_that_waits_for_others_gets_no_more_time(rank: Rank, file: str) -> None:
    assert [rank.step([StackFrame(file, 1, "wait"), *LOAD]) for _ in range(3)] == [60] * 3


def test_the_step_timeout_limits_the_time(rank: Rank) -> None:
    rank.page.timeouts = Timeouts(idle=60.0, stepless=100.0)
    assert [rank.step(UPLOAD) for _ in range(3)] == [60, 60, 100]
    assert "up to 100 s" in rank.told.pop()


def test_exact_timeouts_stay_exact(rank: Rank) -> None:
    for number in range(1, 4):
        rank.page.open_section(0, number, 80.0, name_words("upload"))
        assert rank.step(UPLOAD) == 80
    rank.page.timeouts = Timeouts(soft=70.0)
    assert [rank.step(UPLOAD) for _ in range(3)] == [70] * 3
    assert not rank.told
