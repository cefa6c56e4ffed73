"""A collective that never ends is abandoned; one that fails is reported once."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")

from seamark._replicas.collectives import Collectives  # noqa: E402


def test_a_successful_collective_runs_its_callback() -> None:
    errors: list[Exception] = []
    step = Collectives(errors.append)
    assert not step
    work, tensor = torch.futures.Future(), torch.ones(2)
    followed = step.follow(work, tensor, lambda: tensor.mul_(3))
    assert step
    assert not followed.done()
    work.set_result([tensor])
    step.wait()
    assert followed.value().tolist() == [3, 3]
    step.give_up()
    assert errors == []


def test_a_failed_collective_is_reported_and_does_not_raise() -> None:
    errors: list[Exception] = []
    step = Collectives(errors.append)
    work, tensor = torch.futures.Future(), torch.ones(2)
    followed = step.follow(work, tensor, lambda: tensor.mul_(3))
    work.set_exception(RuntimeError("Connection closed by peer"))
    assert followed.wait().tolist() == [1, 1]
    assert [str(error) for error in errors] == ["Connection closed by peer"]


def test_a_stuck_collective_is_abandoned_and_its_late_result_is_ignored() -> None:
    errors: list[Exception] = []
    step = Collectives(errors.append)
    stuck, ended = torch.futures.Future(), torch.futures.Future()
    tensor = torch.ones(2)
    followed = step.follow(stuck, tensor, lambda: tensor.mul_(3))
    step.follow(ended, tensor, lambda: None)
    ended.set_result([tensor])
    step.give_up()
    step.wait()
    assert followed.done()
    assert len(errors) == 1
    stuck.set_result([tensor])
    assert tensor.tolist() == [1, 1], "its step is over"
    assert len(errors) == 1
