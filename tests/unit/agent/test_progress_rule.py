"""The default rule for hangs, as tables: the verdict for one rank, and for the whole job."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from seamark._worker.activity.progress import ProgressPage, Timeouts
from seamarkd.agent.actions.effort import Effort, Use, works
from seamarkd.agent.rules.hang import Clocks, judge
from seamarkd.lighthouse.hang import all_idle

DEFAULT = Timeouts(hard=30.0, grace=5.0, idle=60.0, stepless=3600.0)
SET = Timeouts(soft=5.0, hard=90.0, grace=5.0)


@pytest.mark.parametrize(
    ("limits", "clocks", "kind"),
    [
        (DEFAULT, Clocks(idle=59.0, stepless=3599.0), None),
        (DEFAULT, Clocks(idle=60.0), "idle"),
        (DEFAULT, Clocks(idle=0.0, stepless=3600.0), "idle"),
        (DEFAULT._replace(stepless=0.0), Clocks(idle=0.0, stepless=1e6), None),
        # Others have given up the iteration.
        (DEFAULT, Clocks(idle=100.0, given_up=29.0), None),
        (DEFAULT, Clocks(idle=89.0, given_up=89.0), None),
        (DEFAULT, Clocks(idle=90.0, given_up=30.0), "hard"),
        (DEFAULT, Clocks(idle=1.0, given_up=3599.0), None),
        (DEFAULT, Clocks(idle=1.0, given_up=3600.0), "hard"),
        (DEFAULT._replace(hard=0.0), Clocks(idle=1e6, given_up=1e6), None),
        # Timeouts that were set are exact, and judged elsewhere.
        (SET, Clocks(idle=1e6, stepless=1e6, given_up=1e6), None),
    ],
)
def test_a_rank_is_idle_after_too_long_without_work_or_without_a_step(
    limits: Timeouts, clocks: Clocks, kind: str | None
) -> None:
    verdict = judge(limits, clocks)
    assert (verdict.kind if verdict else None) == kind


def test_the_verdict_names_the_limit_that_was_exceeded() -> None:
    idle, works_on = judge(DEFAULT, Clocks(61.0)), judge(DEFAULT, Clocks(0.0, 3601.0))
    assert idle is not None
    assert works_on is not None
    assert "no visible work for 61.0 s (60 s are allowed)" in idle.text
    assert "it is busy, but took no step for 3601.0 s (3600 s are allowed)" in works_on.text


@pytest.mark.parametrize(
    ("idle", "returned", "hangs"),
    [
        ({"a": 12.0, "b": 12.0}, (), True),
        ({"a": 12.0}, (), False),
        ({"a": 12.0}, ("b",), True),
        ({"a": 12.0, "b": 10.0}, (), False),
    ],
)
def test_a_job_hangs_once_all_its_ranks_are_idle(
    idle: dict[str, float], returned: tuple[str, ...], hangs: bool
) -> None:
    assert all_idle(10.0, {"a", "b"}, returned, idle) is hangs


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
    ("turns", "moves", "expected"), [(2, 2, True), (1, 2, False), (2, 1, False)], ids=["works", "locked", "loops"]
)
def test_processor_time_is_no_work_under_a_held_lock_or_in_a_loop(turns: int, moves: int, expected: bool) -> None:
    page = ProgressPage.from_env(environ={})
    page.turns = page.moves = 1
    with subprocess.Popen([sys.executable, "-IS", "-c", SPINS]) as worker:
        try:
            effort = Effort(worker.pid, page)
            os.waitpid(worker.pid, os.WUNTRACED)
            assert effort.has_worked(0.0)
            page.turns, page.moves = turns, moves
            worker.send_signal(signal.SIGCONT)
            os.waitpid(worker.pid, os.WUNTRACED)
            assert effort.has_worked(1.0) is expected
        finally:
            worker.kill()
    assert effort.has_worked(2.0), "a worker that can't be seen does not count as idle"
