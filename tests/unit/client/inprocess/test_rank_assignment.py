"""Rank assignment as tables: the ranks at the start, the survivors, and their new ranks."""

from __future__ import annotations

import re
import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from seamark.inprocess import Compose
from seamark.inprocess.exceptions import RestartAbort
from seamark.inprocess.rank_assignment import (
    ActivateAllRanks,
    ActiveWorldSizeDivisibleBy,
    FillGaps,
    FilterCountGroupedByKey,
    FilterGroupedByKey,
    Layer,
    LayerFlag,
    MaxActiveWorldSize,
    Place,
    ShiftRanks,
    Tree,
    assign,
    keys_of,
)


def places(left, assignment, hosts=None):
    """The members of these initial ranks, each with what it would say in its join."""
    hosts = hosts or {}
    return [
        Place(f"m{rank}", rank, keys_of(assignment, rank, 8, {"HOST": hosts.get(rank, "h")})) for rank in sorted(left)
    ]


def new_ranks(assignment, left, world_size=8, hosts=None):
    ranks = assign(assignment, places(left, assignment, hosts), world_size)
    return {int(place.member[1:]): place.rank for place in ranks.places}, ranks


@pytest.mark.parametrize(
    ("assignment", "left", "expected"),
    [
        pytest.param(ShiftRanks(), range(8), {rank: rank for rank in range(8)}, id="nobody is gone"),
        pytest.param(ShiftRanks(), (1, 2, 3), {1: 0, 2: 1, 3: 2}, id="shift: rank 0 is gone"),
        pytest.param(ShiftRanks(), (0, 1, 3, 6, 7), {0: 0, 1: 1, 3: 2, 6: 3, 7: 4}, id="shift: several are gone"),
        pytest.param(FillGaps(), (1, 2, 3, 4, 5, 6, 7), {7: 0, 1: 1, 2: 2, 3: 3, 4: 4, 5: 5, 6: 6}, id="fill rank 0"),
        pytest.param(FillGaps(), (0, 1, 3, 6, 7), {0: 0, 1: 1, 6: 2, 3: 3, 7: 4}, id="fill: several are gone"),
        pytest.param(FillGaps(), (0, 1, 2), {0: 0, 1: 1, 2: 2}, id="fill: the tail is gone"),
        pytest.param(Compose(ActivateAllRanks(), ShiftRanks()), (2, 5), {2: 0, 5: 1}, id="composed"),
    ],
)
def test_gaps_between_the_surviving_ranks_are_closed(assignment, left, expected):
    assert new_ranks(assignment, left)[0] == expected


@pytest.mark.parametrize(
    ("active", "left", "takes_part"),
    [
        pytest.param(MaxActiveWorldSize(4), 8, 4, id="four spares"),
        pytest.param(MaxActiveWorldSize(4), 3, 3, id="the spares are used up"),
        pytest.param(MaxActiveWorldSize(), 8, None, id="no limit"),
        pytest.param(ActiveWorldSizeDivisibleBy(4), 7, 4, id="divisible by 4"),
        pytest.param(ActiveWorldSizeDivisibleBy(1), 7, 7, id="divisible by 1"),
        pytest.param(Compose(ActiveWorldSizeDivisibleBy(4), MaxActiveWorldSize(6)), 8, 4, id="both"),
        pytest.param(Compose(ActivateAllRanks(), MaxActiveWorldSize(2)), 8, None, id="all after all"),
    ],
)
def test_ranks_beyond_the_active_world_size_are_spares(active, left, takes_part):
    _, ranks = new_ranks(Compose(active, ShiftRanks()), range(left))
    assert ranks.active_world_size == takes_part


def test_whole_groups_are_dropped():
    by_host = FilterGroupedByKey("HOST", lambda count: count == 2)
    hosts = {0: "a", 1: "a", 2: "b", 3: "b", 4: "c", 5: "c"}
    assignment = Compose(ShiftRanks(), by_host)
    after, ranks = new_ranks(assignment, (0, 1, 3, 4, 5), 6, hosts)
    assert after == {0: 0, 1: 1, 4: 2, 5: 3}
    assert set(ranks.discarded) == {"m3"}
    assert "'b' has 1 ranks" in ranks.discarded["m3"]


def test_the_snippet_of_the_launchers_documentation_works_as_pasted():
    rank_assignment = (
        Compose(
            ShiftRanks(),
            FilterGroupedByKey(
                key_or_fn=lambda *_: socket.gethostname(),
                condition=lambda count: count == 8,
            ),
        ),
    )
    from seamark import Wrapper

    assignment = Wrapper(rank_assignment=rank_assignment).components.assignment
    after, ranks = new_ranks(assignment, range(8))
    assert after == {rank: rank for rank in range(8)}
    assert not ranks.discarded


def test_a_plain_function_can_be_part_of_an_assignment():
    assert new_ranks(Compose(ShiftRanks(), lambda ranks: ranks), (0, 2))[0] == {0: 0, 2: 1}


def test_each_member_computes_its_own_group_key():
    assignment = FilterGroupedByKey(lambda rank, world_size: (rank * 2) // world_size, condition=bool)
    assert keys_of(assignment, 5, 8)[assignment.key] == "1"
    with pytest.raises(KeyError, match="RACK"):
        keys_of(FilterGroupedByKey("RACK", condition=bool), 0, 1, {})


def test_members_with_different_rank_assignments_abort_the_job():
    mine, theirs = MaxActiveWorldSize(2), MaxActiveWorldSize(3)
    mixed = [*places((0, 1), mine), *places((2,), theirs)]
    with pytest.raises(RestartAbort, match="give all of them the same script"):
        assign(mine, mixed, 3)


@pytest.mark.parametrize(
    ("first", "other", "alike"),
    [
        (ShiftRanks(), FillGaps(), False),
        (Compose(ShiftRanks(), MaxActiveWorldSize(2)), Compose(MaxActiveWorldSize(2), ShiftRanks()), False),
        (Compose(ShiftRanks()), Compose(Compose(ShiftRanks())), True),
        (FilterGroupedByKey("A", lambda n: n == 8), FilterGroupedByKey("A", lambda n: n == 4), False),
        (FilterGroupedByKey("A", lambda n: n == 8), FilterGroupedByKey("A", lambda n: n == 8), True),
    ],
)
def test_only_equal_rank_assignments_have_the_same_fingerprint(first, other, alike):
    known = [keys_of(assignment, 0, 1, {"A": "x"})["assignment"] for assignment in (first, other)]
    assert (known[0] == known[1]) is alike


@pytest.mark.parametrize(
    ("assignment", "left", "sentence"),
    [
        (MaxActiveWorldSize(2), (0, 2), "no member has rank 1: compose the rank assignment with ShiftRanks"),
        (Compose(ActiveWorldSizeDivisibleBy(4), ShiftRanks()), (0, 1, 2), "lets none of 3 ranks take part"),
    ],
)
def test_an_assignment_without_a_valid_result_aborts_the_job(assignment, left, sentence):
    with pytest.raises(RestartAbort) as ended:
        new_ranks(assignment, left, 3)
    assert ended.value.code == 130
    assert re.search(sentence, ended.value.reason)


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (lambda: MaxActiveWorldSize(0), "max_active_world_size must be at least 1, not 0"),
        (lambda: ActiveWorldSizeDivisibleBy(0), "divisor must be at least 1, not 0"),
        (lambda: FilterGroupedByKey(7, bool), "key_or_fn is the name of an environment variable or a function"),
        (lambda: FilterGroupedByKey("A", 8), "condition is a function of the number of ranks"),
        (lambda: Compose(ShiftRanks(), 3), "Compose takes functions of one argument, not 3"),
    ],
)
def test_invalid_arguments_are_refused_when_the_assignment_is_constructed(make, sentence):
    with pytest.raises((ValueError, TypeError), match=sentence):
        make()


@given(
    left=st.sets(st.integers(0, 40), min_size=1),
    most=st.integers(1, 50),
    divisor=st.integers(1, 5),
    closing=st.sampled_from([ShiftRanks(), FillGaps()]),
)
def test_all_members_have_one_rank_each_and_keep_theirs_where_they_can(left, most, divisor, closing):
    assignment = Compose(ActiveWorldSizeDivisibleBy(divisor), MaxActiveWorldSize(most), closing)
    active = min(len(left), most) // divisor * divisor
    members = places(left, assignment)
    if active == 0:
        with pytest.raises(RestartAbort):
            assign(assignment, members, 41)
        return
    ranks = assign(assignment, members, 41)
    assert [place.rank for place in ranks.places] == list(range(len(left)))
    assert ranks.active_world_size == active
    before = {place.member: place.rank for place in members}
    if isinstance(closing, FillGaps):
        assert all(place.rank == before[place.member] for place in ranks.places if before[place.member] < len(left))
    else:
        assert [before[place.member] for place in ranks.places] == sorted(left)


def host_of(state):
    """Hosts of four ranks."""
    return f"host{state.rank // 4}"


def test_an_nvrx_filter_takes_a_function_of_the_state_or_a_constant_key_for_all_ranks():
    by_host = Compose(ShiftRanks(), FilterCountGroupedByKey(host_of, lambda count: count == 4, timeout=60))
    after, ranks = new_ranks(by_host, (0, 1, 3, 4, 5, 6, 7))
    assert after == {4: 0, 5: 1, 6: 2, 7: 3}
    assert "which the job's FilterCountGroupedByKey does not accept" in ranks.discarded["m0"]
    after, _ = new_ranks(Compose(ShiftRanks(), FilterCountGroupedByKey("HOST", lambda count: count == 7)), range(7), 7)
    assert len(after) == 7


def tree(root=(1, None), host=(1, None), **more):
    return Tree([Layer(*root, "job", LayerFlag.RESERVE), Layer(*host, host_of)], **more)


@pytest.mark.parametrize(
    ("assignment", "left", "expected", "active"),
    [
        pytest.param(tree(), range(8), {rank: rank for rank in range(8)}, 8, id="nobody is gone"),
        pytest.param(
            tree(), (0, 2, 3, 4, 5, 6, 7), {0: 0, 2: 1, 3: 2, 4: 3, 5: 4, 6: 5, 7: 6}, 7, id="a gap is closed"
        ),
        pytest.param(
            tree(host=(1, 3)), range(8), {0: 0, 1: 1, 2: 2, 4: 3, 5: 4, 6: 5, 3: 6, 7: 7}, 6, id="a spare on each host"
        ),
        pytest.param(
            tree(host=(1, 3)), (0, 2, 3, 4, 5, 6, 7), {0: 0, 2: 1, 3: 2, 4: 3, 5: 4, 6: 5, 7: 6}, 6, id="it takes over"
        ),
        pytest.param(tree((1, 4), (4, 4)), (0, 1, 2, 4, 5, 6, 7), {4: 0, 5: 1, 6: 2, 7: 3}, 4, id="a spare host"),
        pytest.param(tree(host=(4, 4)), (0, 1, 2, 4, 5, 6, 7), {4: 0, 5: 1, 6: 2, 7: 3}, 4, id="a host is too small"),
        pytest.param(tree(root=(5, None), host=(4, 4)), (0, 1, 2, 4, 5, 6, 7), {}, 0, id="and then the job is"),
        pytest.param(
            tree(world_size_filter=lambda count: count // 3 * 3), range(4), {0: 0, 1: 1, 2: 2, 3: 3}, 3, id="filtered"
        ),
    ],
)
def test_a_tree_assignment_gives_ranks_by_host_and_discards_the_rest(assignment, left, expected, active):
    after, ranks = new_ranks(assignment, left)
    assert (after, ranks.active_world_size) == (expected, active)
    assert set(ranks.discarded) == {f"m{rank}" for rank in left} - {f"m{rank}" for rank in expected}


def test_an_impossible_tree_assignment_is_refused():
    with pytest.raises(ValueError, match="at least one Layer"):
        Tree([])
    with pytest.raises(ValueError, match="min_ranks=0"):
        Layer(min_ranks=0)
    with pytest.raises(RestartAbort, match="the first layer of Tree has the groups host0, host1"):
        new_ranks(Tree([Layer(key_or_fn=host_of)]), range(8))
    with pytest.raises(RestartAbort, match="wants 9 ranks, and there are 8"):
        new_ranks(tree(world_size_filter=lambda count: count + 1), range(8))
