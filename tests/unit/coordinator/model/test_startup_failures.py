"""A script that raises the same error at each start is distinguished from processes that fail for other reasons."""

from __future__ import annotations

import pytest

from seamarkd.coordinator.model.restart_limits import StartupFailures

RAISED = ["Traceback (most recent call last):", '  File "train.py", line 1, in <module>', "ValueError: no data"]
OF_RANK_1 = [*(f"[rank1]: {line}" for line in RAISED), "[W1222 ProcessGroup.cpp:1] a warning"]
OTHER = [*RAISED[:2], "ConnectionError: port 1234"]


@pytest.mark.parametrize(
    ("first", "second", "hopeless"),
    [
        ((5.0, 1, RAISED), (5.0, 1, RAISED), True),
        ((5.0, 1, RAISED), (5.0, 1, OF_RANK_1), True),
        ((5.0, 1, RAISED), (5.0, 1, OTHER), False),
        ((3600.0, 1, RAISED), (5.0, 1, RAISED), False),
        ((5.0, 1, RAISED), (3600.0, 1, RAISED), False),
        ((5.0, -9, RAISED), (5.0, -9, RAISED), False),
        ((5.0, 1, ["the disk is upside down"]), (5.0, 1, ["the disk is upside down"]), False),
        ((5.0, 1, []), (5.0, 1, []), False),
    ],
)
def test_the_same_early_error_at_the_second_start_ends_the_job(
    first: tuple[float, int, list[str]], second: tuple[float, int, list[str]], hopeless: bool
) -> None:
    beginning = StartupFailures()
    now = 100.0
    beginning.begin(now, 0)
    now += first[0]
    assert not beginning.failed(now, *first[1:])
    assert not beginning.failed(now, *first[1:]), "another rank of the same start"
    beginning.begin(now, 1)
    assert bool(beginning.failed(now + second[0], *second[1:])) is hopeless


@pytest.mark.parametrize(
    ("lives", "hopeless"),
    [
        ([("job/0", 5.0, RAISED), ("job/0", 5.0, RAISED)], True),
        ([("job/0", 5.0, RAISED), ("job/1", 0.1, RAISED)], False),
        ([("job/0", 5.0, RAISED), ("job/0", 5.0, OTHER)], False),
        ([("job/0", 5.0, RAISED), ("job/0", 3600.0, RAISED)], False),
        ([("job/0", 3600.0, RAISED), ("job/0", 5.0, RAISED)], False),
        ([("job/0", 3600.0, RAISED), ("job/0", 5.0, RAISED), ("job/0", 5.0, RAISED)], True),
    ],
)
def test_the_same_early_error_in_the_replacement_of_a_rank_ends_the_job(
    lives: list[tuple[str, float, list[str]]], hopeless: bool
) -> None:
    beginning = StartupFailures()
    now = 100.0
    beginning.begin(now, 0)
    said = ""
    for member, seconds, log_tail in lives:
        assert not said
        now += seconds
        said = beginning.replaced(now, member, 1, log_tail)
    assert bool(said) is hopeless


def test_a_script_that_uses_the_library_wrongly_is_not_started_again() -> None:
    said = "seamark.inprocess.exceptions.RestartError: a process group is initialised already"
    assert (
        StartupFailures().failed(5.0, 1, [*RAISED[:2], f"[rank0]: {said}"])
        == "by a mistake that a restart can't correct"
    )
