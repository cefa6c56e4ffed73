"""A function that fails in the same way without a new checkpoint is distinguished from one that makes progress."""

from __future__ import annotations

import pytest

from seamark.failures.repeats import after, may_pass
from seamarkd.coordinator.model.restart_limits import RepeatedFailures


def raised(what: str = "ValueError: no", line: int = 7, steps: int = 3) -> str:
    trace = f'Traceback (most recent call last):\n  File "train.py", line {line}, in train\n    step()\n'
    return f"{what}\n{trace}{what}\n{after(steps)}"


def told(
    repeats: RepeatedFailures, iterations: range, text: str = "", *, lasted: float = 1.0, steps: bool = True
) -> list[str]:
    return [
        repeats.failed(float(iteration), iteration, text or raised(), lasted, steps=steps) for iteration in iterations
    ]


def test_the_third_equal_failure_restarts_the_processes_and_the_next_ends_the_job() -> None:
    repeats = RepeatedFailures()
    assert told(repeats, range(3)) == ["", "", "restart"]
    assert told(repeats, range(2, 3)) == [""], "another rank in the same iteration"
    assert told(repeats, range(3, 5)) == ["", ""], "the old processes have not ended yet"
    assert told(repeats, range(100, 101)) == ["end"]


def test_failures_that_differ_only_in_pids_and_addresses_count_as_equal() -> None:
    texts = [f"OSError: process {pid} at 0x{pid:x}f is gone" for pid in (17, 1234, 99)]
    repeats = RepeatedFailures()
    assert [told(repeats, range(at, at + 1), raised(text))[0] for at, text in enumerate(texts)] == ["", "", "restart"]


@pytest.mark.parametrize("other", [raised("KeyError: 'x'"), raised(line=8), raised(steps=4)])
def test_a_different_error_line_or_step_resets_the_count(other: str) -> None:
    repeats = RepeatedFailures()
    assert told(repeats, range(2)) == ["", ""]
    assert told(repeats, range(2, 3), other) == [""]
    assert told(repeats, range(3, 6)) == ["", "", "restart"]
    assert told(repeats, range(100, 103), other) == ["", "", "restart"], "it got further in new processes"


def test_failures_with_new_checkpoints_between_them_never_end_the_job() -> None:
    repeats = RepeatedFailures()
    for iteration in range(20):
        assert told(repeats, range(iteration, iteration + 1)) == [""]
        repeats.checkpointed(iteration + 0.5)
    repeats.checkpointed(1.0)
    assert told(repeats, range(40, 43)) == ["", "", "restart"]
    repeats.checkpointed(1.0)
    assert told(repeats, range(100, 101)) == ["end"], "an older checkpoint is no progress"
    assert repeats.hopeless
    repeats.checkpointed(100.0)
    assert not repeats.hopeless


def test_without_step_reports_a_long_run_counts_as_progress() -> None:
    assert told(RepeatedFailures(), range(20), steps=False, lasted=61.0) == [""] * 20
    assert told(RepeatedFailures(), range(3), steps=False, lasted=59.0) == ["", "", "restart"]
    assert told(RepeatedFailures(), range(3), steps=True, lasted=61.0) == ["", "", "restart"]


def test_failures_without_a_step_count_are_never_counted_as_repeats() -> None:
    assert told(RepeatedFailures(), range(20), "ValueError: no") == [""] * 20, "the client library of release 0.1.0"


def test_connection_errors_and_timeouts_count_as_temporary_and_other_errors_do_not() -> None:
    wrapped = RuntimeError("no batch")
    wrapped.__cause__ = ConnectionRefusedError(111, "Connection refused")
    assert [may_pass(error) for error in (wrapped, TimeoutError(), KeyError("lr"), OSError(28, "No space left"))] == [
        True,
        True,
        False,
        False,
    ]
