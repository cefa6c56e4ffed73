"""The tree of the ranks, and what travels in it."""

import math
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness import size_exchange
from harness.size_exchange import simulate
from seamark._base.rank_tree import (
    Decision,
    Reduction,
    Runs,
    children_of,
    column_sums,
    decode,
    encode,
    neighbours_of,
    parent_of,
    subtree_of,
)

VALUES = st.lists(st.sampled_from([None, True, 1, "a", (1, 2)]), min_size=1, max_size=40)


@pytest.mark.parametrize("size", [1, 2, 3, 7, 8, 12, 100, 1024])
def test_subtrees_have_consecutive_ranks_and_few_neighbours(size):
    for rank in range(size):
        below = [each for child in children_of(rank, size) for each in subtree_of(child, size)]
        assert [rank, *below] == list(subtree_of(rank, size))
        assert all(parent_of(child) == rank for child in children_of(rank, size))
        assert len(neighbours_of(rank, size)) <= math.ceil(math.log2(size))


@pytest.mark.parametrize("value", [None, "a" * 1000, os.urandom(1000), bytes(5 << 20)], ids=lambda _: "")
def test_a_message_has_its_value_whether_compressed_or_not(value):
    assert decode(encode(value)) == value


@given(VALUES)
def test_all_ranks_gather_all_values_in_order(values):
    answers = simulate([Runs.of([value]) for value in values], Reduction(Runs.joined)).answers
    assert {repr(answer.values()) for answer in answers} == {repr(values)}


@given(VALUES)
def test_each_rank_gets_its_own_answer(values):
    answers = simulate([Runs.of([value]) for value in values], Decision(lambda told: told[::-1])).answers
    assert repr(list(map(Decision.own, answers))) == repr(values[::-1])


def test_an_error_in_the_rule_is_raised_on_all_ranks():
    for answer in simulate([Runs.of([0])] * 5, Decision(lambda told: [1 / each for each in told])).answers:
        with pytest.raises(ZeroDivisionError):
            Decision.own(answer)


def test_sums_wrap_around():
    assert column_sums([[2**63 - 1, 1], [2**63 - 1, 2], [2, 3]]) == [0, 6]


def test_equal_values_cost_a_leaf_the_same_at_any_size():
    value = Runs.of([os.urandom(10_000)])
    small, large = (simulate([value] * size, Reduction(Runs.joined)).received[1] for size in (2, 2048))
    assert large < small + 20


def test_a_vote_and_the_comparison_of_tensors_grow_with_the_logarithm():
    small, large = size_exchange.measure(8), size_exchange.measure(512)
    for few, many in zip(small[:2], large[:2], strict=True):
        assert many["largest"] <= 3.2 * few["largest"]
        assert many["mean"] <= 1.25 * few["mean"]
