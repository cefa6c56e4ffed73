"""What counts as work in a wrapped function, and when a rank that does not follow an interrupt is ended."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

import seamark
from seamark._worker.activity.progress import ProgressPage
from seamarkd.agent.actions.effort import Computing, Use, works
from seamarkd.agent.rules.hang import judge_late


@pytest.mark.parametrize(
    ("options", "idle", "given_up", "is_ended"),
    [
        ({}, 100.0, 29.0, False),
        ({}, 89.0, 89.0, False),
        ({}, 90.0, 30.0, True),
        ({}, 1.0, 3599.0, False),
        ({}, 1.0, 3600.0, True),
        ({"idle_timeout": 300, "hard_timeout": 310}, 309.0, 309.0, False),
        ({"idle_timeout": 300, "hard_timeout": 310}, 310.0, 10.0, True),
        ({"hard_timeout": None}, 1e6, 1e6, False),
        ({"idle_timeout": None}, 1e6, 1e6, False),
        # A soft timeout is exact, and judged elsewhere.
        ({"soft_timeout": 5.0}, 1e6, 1e6, False),
    ],
)
def test_a_rank_that_stays_in_an_aborted_iteration_is_ended_after_the_hard_timeout(
    options: dict[str, float | None], idle: float, given_up: float, is_ended: bool
) -> None:
    limits = seamark.Wrapper(**options).timeouts._replace(idle=600.0, stepless=3600.0)
    assert (judge_late(limits, idle=idle, given_up=given_up) is not None) is is_ended


START = Use({1: 5.0, 2: 1.0}, {7: 3.0}, disk=1_000, faults=50, waits_for_disk=False)


@pytest.mark.parametrize(
    ("after", "spinning", "expected"),
    [
        (START, (), False),
        (START._replace(threads={1: 5.01, 2: 1.0}), (), False),
        (START._replace(threads={1: 5.0, 2: 1.2}), (), True),
        (START._replace(threads={1: 5.0, 2: 1.0, 3: 0.2}), (), True),
        (START._replace(threads={1: 35.0, 2: 1.0}), (1,), False),
        (START._replace(threads={1: 35.0, 2: 2.0}), (1,), True),
        (START._replace(threads={1: 35.0, 2: 2.0}), (1, 2), False),
        (START._replace(faults=10_000), (1, 2), True),
        (START._replace(children={7: 4.0}), (1, 2), True),
        (START._replace(children={8: 0.4}), (), True),
        (START._replace(disk=10_000_000), (1, 2), True),
        (START._replace(disk=2_000), (), False),
        (START._replace(waits_for_disk=True), (1, 2), True),
    ],
)
def test_only_enough_activity_within_thirty_seconds_counts_as_work(
    after: Use, spinning: tuple[int, ...], expected: bool
) -> None:
    assert works(30.0, START, after, spinning) is expected


SPINS = """
import signal, time
while True:
    until = time.process_time() + 0.05
    while time.process_time() < until:
        pass
    signal.raise_signal(signal.SIGSTOP)
"""


@pytest.mark.parametrize(
    ("uses_gpu", "is_locked", "is_aborted", "expected"),
    [
        (False, False, False, True),
        (False, True, False, True),
        (True, True, False, True),
        (True, False, False, False),  # the driver spins
        (False, True, True, False),
    ],
)
def test_processor_time_is_work_unless_the_rank_may_only_spin(
    uses_gpu: bool, is_locked: bool, is_aborted: bool, expected: bool
) -> None:
    page = ProgressPage.from_env(environ={})
    page.turn(0, uses_gpu=uses_gpu)
    state = {"is_locked": is_locked, "is_aborted": is_aborted}
    with subprocess.Popen([sys.executable, "-IS", "-c", SPINS]) as worker:
        try:
            computing = Computing(worker.pid, page)
            os.waitpid(worker.pid, os.WUNTRACED)
            assert not computing.has_worked(0.0, window=1.0, **state)
            worker.send_signal(signal.SIGCONT)
            os.waitpid(worker.pid, os.WUNTRACED)
            assert computing.has_worked(1.0, window=1.0, **state) is expected
        finally:
            worker.kill()
    assert computing.has_worked(2.0, window=1.0, **state), "a worker that can't be seen does not count as idle"
