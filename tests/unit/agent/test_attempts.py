"""The time limit for one attempt at a shard."""

from __future__ import annotations

from seamark._worker.activity.progress import InHand
from seamarkd.agent.rules.hang import AttemptWatch


def test_the_attempt_timeout_restarts_with_each_lease_and_not_with_each_batch() -> None:
    watch = AttemptWatch(10.0)
    assert watch.look(0.0, InHand(7)) is None
    assert watch.look(9.9, InHand(7, 3, 12, 16)) is None
    late = watch.look(10.0, InHand(7, 4, 16, 20))
    assert late is not None
    assert (late.kind, late.text) == ("hard", "its attempt at a shard took longer than 10 s (attempt_timeout)")
    assert watch.look(10.5, InHand(7, 4, 16, 20)) is None, "it is being ended"
    assert watch.look(11.0, InHand(8)) is None
    assert watch.look(20.9, InHand(8)) is None
    assert watch.look(21.0, InHand(8)) is not None


def test_a_worker_without_a_shard_or_without_a_timeout_never_times_out() -> None:
    assert [AttemptWatch(1.0).look(at, None) for at in (0.0, 100.0)] == [None, None]
    endless = AttemptWatch(0.0)
    assert [endless.look(at, InHand(7)) for at in (0.0, 1e9)] == [None, None]
