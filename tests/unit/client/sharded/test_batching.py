"""How a shard is cut into batches, and how far a checkpoint reaches."""

from __future__ import annotations

import pickle

from seamark.sharded.batching import Batching, PartIndex


def spans(batching: Batching, largest: int, *skip: int) -> list[tuple[int, int, int, bool]]:
    return [(one.index, one.start, one.stop, one.last) for one in batching.spans(largest, skip)]


def test_what_is_left_begins_within_a_batch() -> None:
    assert spans(Batching(20, 8, 4), 8) == [(0, 4, 8, True), (1, 8, 16, True), (2, 16, 20, True)]
    assert spans(Batching(20, 8, 12), 3, 2) == [(1, 12, 15, False), (1, 15, 16, True)]
    assert spans(Batching(20, 8, 20), 8) == []


def test_the_index_of_a_part_reaches_to_its_end_however_late_it_is_said() -> None:
    batching = Batching(10, 8, 0)
    all_at_once = list(batching.spans(4, ()))
    assert [batching.reach(one.index) for one in all_at_once] == [4, 8, 10]
    part = pickle.loads(pickle.dumps(all_at_once[0].index))
    assert (part, batching.reach(part)) == (0, 4)


def test_a_plain_number_reaches_no_further_than_what_was_given_out() -> None:
    batching = Batching(20, 8, 0)
    reached = [(batching.reach(0), batching.reach(99)) for _ in batching.spans(4, ())]
    assert reached == [(4, 4), (8, 8), (8, 12), (8, 16), (8, 20)]
    assert batching.reach(-1) == 0


def test_whole_batches_are_counted_and_the_last_may_be_smaller() -> None:
    assert [Batching(20, 8, 0).whole(samples) for samples in (0, 7, 8, 19, 20)] == [0, 0, 1, 2, 3]


def test_the_index_of_a_part_is_a_number() -> None:
    assert (PartIndex(3, 28) + 1, f"{PartIndex(3, 28)}") == (4, "3")


def left(batching: Batching, largest: int, *left_out: tuple[int, int]) -> list[tuple[int, int, int, bool]]:
    return [(one.index, one.start, one.stop, one.last) for one in batching.spans(largest, (), left_out)]


def test_samples_are_left_out_whatever_the_batch_size() -> None:
    assert left(Batching(12, 4, 0), 4, (4, 8)) == [(0, 0, 4, True), (2, 8, 12, True)]
    assert left(Batching(12, 6, 0), 6, (4, 8)) == [(0, 0, 4, True), (1, 8, 12, True)]
    assert left(Batching(12, 12, 1), 3, (8, 9), (4, 8)) == [(0, 1, 4, False), (0, 9, 12, True)]
    assert left(Batching(12, 4, 0), 4, (0, 12)) == []


def test_a_checkpoint_reaches_over_what_is_left_out_behind_its_batch() -> None:
    batching = Batching(12, 6, 0)
    assert [batching.reach(one.index) for one in batching.spans(6, (), [(4, 8)])] == [6, 12]
