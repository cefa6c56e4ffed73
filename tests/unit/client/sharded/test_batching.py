"""How a shard is cut into batches, and which samples a checkpoint covers."""

from __future__ import annotations

import pickle

from seamark._shards.batching import Batching, PartIndex


def spans(batching: Batching, largest: int, *skip: int) -> list[tuple[int, int, int, bool]]:
    return [(span.index, span.start, span.stop, span.last) for span in batching.spans(largest, skip)]


def test_a_resumed_shard_can_begin_in_the_middle_of_a_batch() -> None:
    assert spans(Batching(20, 8, 4), 8) == [(0, 4, 8, True), (1, 8, 16, True), (2, 16, 20, True)]
    assert spans(Batching(20, 8, 12), 3, 2) == [(1, 12, 15, False), (1, 15, 16, True)]
    assert spans(Batching(20, 8, 20), 8) == []


def test_a_checkpoint_of_a_partial_batch_covers_that_part_whenever_it_is_made() -> None:
    batching = Batching(10, 8, 0)
    all_at_once = list(batching.spans(4, ()))
    assert [batching.reach(span.index) for span in all_at_once] == [4, 8, 10]
    part = pickle.loads(pickle.dumps(all_at_once[0].index))
    assert (part, batching.reach(part)) == (0, 4)


def test_a_checkpoint_by_batch_number_covers_only_samples_that_were_handed_out() -> None:
    batching = Batching(20, 8, 0)
    reached = [(batching.reach(0), batching.reach(99)) for _ in batching.spans(4, ())]
    assert reached == [(4, 4), (8, 8), (8, 12), (8, 16), (8, 20)]
    assert batching.reach(-1) == 0


def test_whole_batches_are_counted_and_the_last_may_be_smaller() -> None:
    assert [Batching(20, 8, 0).whole(samples) for samples in (0, 7, 8, 19, 20)] == [0, 0, 1, 2, 3]


def test_the_index_of_a_partial_batch_behaves_like_an_int() -> None:
    assert (PartIndex(3, 28) + 1, f"{PartIndex(3, 28)}") == (4, "3")


def left(batching: Batching, largest: int, *left_out: tuple[int, int]) -> list[tuple[int, int, int, bool]]:
    return [(span.index, span.start, span.stop, span.last) for span in batching.spans(largest, (), left_out)]


def test_samples_are_left_out_whatever_the_batch_size() -> None:
    assert left(Batching(12, 4, 0), 4, (4, 8)) == [(0, 0, 4, True), (2, 8, 12, True)]
    assert left(Batching(12, 6, 0), 6, (4, 8)) == [(0, 0, 4, True), (1, 8, 12, True)]
    assert left(Batching(12, 12, 1), 3, (8, 9), (4, 8)) == [(0, 1, 4, False), (0, 9, 12, True)]
    assert left(Batching(12, 4, 0), 4, (0, 12)) == []


def test_a_checkpoint_covers_the_skipped_samples_after_its_batch() -> None:
    batching = Batching(12, 6, 0)
    assert [batching.reach(span.index) for span in batching.spans(6, (), [(4, 8)])] == [6, 12]


def test_narrowed_samples_come_one_at_a_time_whatever_the_batch_size() -> None:
    spans = Batching(12, 6, 0).spans(6, (), [(5, 6)], [(4, 8)])
    assert [(span.start, span.stop) for span in spans] == [(0, 4), (4, 5), (6, 7), (7, 8), (8, 12)]
