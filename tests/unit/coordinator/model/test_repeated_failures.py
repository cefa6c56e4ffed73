"""A function that fails in the same way, without a new checkpoint in between, is told from one that gets on."""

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
    return [repeats.failed(float(one), one, text or raised(), lasted, steps=steps) for one in iterations]


def test_after_the_third_time_processes_are_started_anew_and_after_the_next_the_job_ends() -> None:
    repeats = RepeatedFailures()
    assert told(repeats, range(3)) == ["", "", "restart"]
    assert told(repeats, range(2, 3)) == [""], "another rank in the same iteration"
    assert told(repeats, range(3, 5)) == ["", ""], "the old processes have not ended yet"
    assert told(repeats, range(100, 101)) == ["end"]


def test_numbers_of_processes_and_addresses_make_no_difference() -> None:
    texts = [f"OSError: process {pid} at 0x{pid:x}f is gone" for pid in (17, 1234, 99)]
    repeats = RepeatedFailures()
    assert [told(repeats, range(at, at + 1), raised(text))[0] for at, text in enumerate(texts)] == ["", "", "restart"]


@pytest.mark.parametrize("other", [raised("KeyError: 'x'"), raised(line=8), raised(steps=4)])
def test_another_error_another_place_or_another_step_begins_anew(other: str) -> None:
    repeats = RepeatedFailures()
    assert told(repeats, range(2)) == ["", ""]
    assert told(repeats, range(2, 3), other) == [""]
    assert told(repeats, range(3, 6)) == ["", "", "restart"]
    assert told(repeats, range(100, 103), other) == ["", "", "restart"], "it got further in new processes"


def test_with_a_new_checkpoint_between_failures_it_goes_on_for_ever() -> None:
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


def test_a_function_that_never_tells_of_steps_has_made_some_if_it_ran_for_long() -> None:
    assert told(RepeatedFailures(), range(20), steps=False, lasted=61.0) == [""] * 20
    assert told(RepeatedFailures(), range(3), steps=False, lasted=59.0) == ["", "", "restart"]
    assert told(RepeatedFailures(), range(3), steps=True, lasted=61.0) == ["", "", "restart"]


def test_a_failure_that_does_not_say_how_far_the_function_was_is_like_no_other() -> None:
    assert told(RepeatedFailures(), range(20), "ValueError: no") == [""] * 20, "the client library of release 0.1.0"


def test_an_outage_may_pass_and_a_mistake_may_not() -> None:
    wrapped = RuntimeError("no batch")
    wrapped.__cause__ = ConnectionRefusedError(111, "Connection refused")
    assert [may_pass(error) for error in (wrapped, TimeoutError(), KeyError("lr"), OSError(28, "No space left"))] == [
        True,
        True,
        False,
        False,
    ]
