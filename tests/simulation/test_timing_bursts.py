"""The ranks' rule for bursts of timed steps, together with the coordinator's rule for slow ranks."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch

from seamark._protocol.messages import Slot, StepTime
from seamark._worker.activity import compute_time
from seamark._worker.activity.compute_time import BURST, CALM_INTERVAL, ComputeTimer
from seamarkd.coordinator.model.training.pace import JobPace

RANKS = 3
pytestmark = pytest.mark.parametrize("seconds", [0.025, 0.3, 1.0, 8.0])


class Job:
    """Real timers on a virtual clock. Each rank has its own host, and waits for the slowest one in each step."""

    def __init__(self, seconds: float, optimizers: int = 1) -> None:
        self.now, self.measured = 0.0, 0
        self.pace, self._seconds, self._random = JobPace(), seconds, random.Random(0)
        self.pace.place(0.0, [Slot(f"job/{rank}", rank, 0, f"host-{rank}", 0) for rank in range(RANKS)])
        self._optimizers = [torch.optim.SGD([torch.zeros(1)]) for _ in range(optimizers)]
        self.timers = [ComputeTimer(self._page_of(rank)) for rank in range(RANKS)]

    def _page_of(self, rank: int) -> SimpleNamespace:
        def add_step_time(step: float, compute: float) -> None:
            self.measured += rank == 0
            self.pace.add(self.now, f"job/{rank}", [StepTime(step, compute)])

        return SimpleNamespace(add_step_time=add_step_time)

    def step(self, factor: float = 1.0) -> None:
        """Makes a step in which rank 1 is slower by ``factor``. A later optimizer has more work."""
        for share, optimizer in enumerate(self._optimizers, 1):
            work = [share * self._seconds * self._random.uniform(0.95, 1.05) for _ in range(RANKS)]
            work[1] *= factor
            began = self.now
            for timer, own in zip(self.timers, work, strict=True):
                if timer.step:
                    self.now = began + own
                    timer.step.begin_wait()
                    self.now = began + max(work)
                    timer.step.end_wait()
            self.now = began + max(work)
            for timer in self.timers:
                timer.before_update(optimizer)
        if self.pace.has_news:
            self.pace.judge(self.now)

    def train(self, seconds: float, steps: int, factor: float = 1.0) -> int:
        """Trains for at least so many seconds and steps. Returns the rank that is named then, or -1."""
        end = self.now + seconds
        while self.now < end or steps > 0:
            self.step(factor)
            steps -= 1
        return self.pace.slowness.rank if self.pace.slowness else -1


@pytest.fixture
def start(monkeypatch, seconds):
    def started(optimizers: int = 1) -> Job:
        job = Job(seconds, optimizers)
        clock = SimpleNamespace(monotonic=lambda: job.now, perf_counter=lambda: job.now)
        monkeypatch.setattr(compute_time, "time", clock)
        monkeypatch.setattr(compute_time, "_waiting_methods", tuple)
        return job

    return started


def test_calm_steps_are_measured_rarely_in_spite_of_evaluations(start):
    job = start()
    for _ in range(10):
        assert job.train(60, 20) == -1
        job.now += 20
    assert BURST < job.measured <= BURST + job.now / CALM_INTERVAL


def test_a_rank_that_is_slow_from_the_start_is_named(start):
    assert start().train(12, 12, factor=1.5) == 1


@pytest.mark.parametrize("optimizers", [1, 2])
def test_a_rank_that_becomes_slow_late_is_named_until_it_recovers(start, optimizers):
    job = start(optimizers)
    assert job.train(300, 60) == -1
    assert job.train(16, 17, factor=1.5) == 1
    assert job.train(400, 60, factor=1.6) == 1
    assert job.pace.slowness.host_is_suspect
    assert job.train(16, 17) == -1


@pytest.mark.parametrize("measured", range(8, BURST + 1, 2))
def test_a_rank_that_becomes_slow_during_a_burst_is_named(start, measured):
    job = start()
    while job.measured < measured:
        job.step()
    assert job.train(16, 20, factor=1.5) == 1


def test_a_restart_in_process_begins_a_burst(start):
    job = start()
    job.train(100, 40)
    before = job.measured
    for timer in job.timers:
        timer.forget()
    job.train(16, BURST + 1)
    assert job.measured - before == BURST
