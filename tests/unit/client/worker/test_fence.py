"""Saves are refused once an iteration is invalid. The GPU tests show when that happens."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from seamark import checkpoints
from seamark._protocol.messages import Dataset, ShardLease
from seamark._shards.collecting import ResultBatch
from seamark._shards.shard import Shard
from seamark._worker.stops import fence
from seamark._worker.stops.fence import Fence, InvalidStateError
from seamark._worker.stops.interrupt import Interrupter
from seamark.inprocess.exceptions import RestartInterrupt


@pytest.fixture
def interrupter(monkeypatch: pytest.MonkeyPatch) -> Iterator[Interrupter]:
    made = Interrupter()
    monkeypatch.setattr(fence, "current", Fence(made, 0))
    yield made
    made.close()


def test_an_atomic_block_does_not_begin_in_an_iteration_that_was_given_up(interrupter: Interrupter) -> None:
    def function() -> None:
        interrupter.abort(0)
        with fence.current.atomic():
            pytest.fail("the block has begun")

    with pytest.raises(RestartInterrupt):
        interrupter.run(0, function)


def test_a_nested_atomic_block_belongs_to_the_outer_one(interrupter: Interrupter) -> None:
    done = []

    def function() -> None:
        with fence.current.atomic():
            interrupter.abort(0)
            with fence.current.atomic():
                done.append("inner")
            done.append(fence.current.in_block)
        done.append("after")

    with pytest.raises(RestartInterrupt):
        interrupter.run(0, function)
    assert done == ["inner", True]


def test_without_nccl_a_checkpoint_can_be_saved_after_a_fault(interrupter: Interrupter, tmp_path: Path) -> None:
    interrupter.abort(0)
    assert checkpoints.save(tmp_path, 1, "right").exists()


def test_a_save_that_outlasts_its_invalid_iteration_is_refused(interrupter: Interrupter, tmp_path: Path) -> None:
    class SlowPayload:
        def __reduce__(self):
            fence.current.invalidate()
            fence.current = Fence(interrupter, 1)
            return set, ()

    with pytest.raises(checkpoints.CheckpointError, match="step_00000001.pt is not saved: a failure has ended"):
        checkpoints.save(tmp_path, 1, SlowPayload())
    assert checkpoints.latest(tmp_path) is None
    assert checkpoints.save(tmp_path, 1, "of the next iteration").exists()


def test_no_result_of_an_invalid_iteration_is_saved_or_reported(interrupter: Interrupter) -> None:
    receiver = mock.Mock()
    shard = Shard(
        receiver,
        Dataset("data", 2, 2),
        ShardLease(dataset="data", shard=0, lease_id=1, attempt=1, progress=0, skip=[], batch_size_scale=1.0),
    )
    batch = ResultBatch(receiver, next(shard.batches(2)), 0, 2)
    fence.current.invalidate()
    for save in (lambda: batch.save([1, 2]), lambda: shard.checkpoint(batch), shard.complete):
        with pytest.raises(InvalidStateError):
            save()
    assert receiver.mock_calls == []
