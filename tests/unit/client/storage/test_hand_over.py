"""What a rank needs from the hosts that stay, and what a host can give."""

from seamark._state.schema import Content
from seamark._storage.memory.description import ELSEWHERE, Description, Entry
from seamark._storage.memory.hand_over import needed_by, offered_by
from seamark._storage.memory.retention import Version

OWN, SHARED, EMPTY = Content(8, 1), Content(8, 2), Content(0, 3)


def snapshot(rank: int, offsets: dict[Content, int], size: int) -> Description:
    entry = Entry(b"", list(offsets), list(offsets.values()))
    return Description(Version(5, "a", 3), rank, (), {"model": entry}, size, size)


def test_a_rank_needs_the_tensors_that_other_ranks_have_stored_for_it() -> None:
    assert needed_by(snapshot(1, {OWN: 0, SHARED: ELSEWHERE, EMPTY: 8}, 8)) == {1, OWN, SHARED}


def test_a_copy_lacks_the_tensors_that_it_leaves_to_a_third_host() -> None:
    copy = snapshot(1, {OWN: 0, SHARED: 8}, size=8)
    assert needed_by(copy) - offered_by([copy]) == {SHARED}
    assert needed_by(copy) <= offered_by([copy, snapshot(2, {SHARED: 0}, 8)])
