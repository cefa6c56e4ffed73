"""The rules for bad steps. In all cases, step 4 has just been made."""

from __future__ import annotations

import pytest

from seamark._engine.bad_steps.verdicts import (
    MOST_SKIPS,
    Findings,
    History,
    Outcome,
    decide,
    imbalance,
    mode_from,
    regrouped,
)

NEW = History()
REPLICAS, SHARDS = [0, 0, 0], [0, 1, 2]


def finite(*bad: int, gradients=(0, 0, 0), ranks=3) -> list[Findings]:
    return [Findings(f"host{rank}", "weight" * (rank in bad), gradients[rank]) for rank in range(ranks)]


def having(*checksums: tuple[int, ...], moving="ab") -> list[Findings]:
    """By rank, the checksums of the weights a, b and c."""
    named = [dict(zip("abc", own, strict=False)) for own in checksums]
    return [
        Findings(f"host{rank}", digests=[hash(checksums[rank]), 0], moving=[{name: own[name] for name in moving}, {}])
        for rank, own in enumerate(named)
    ]


def verdict(reports, history=NEW, groups=None, *, good=4, step=5, skips=False, can_repeat=True):
    groups = [0] * len(reports) if groups is None else groups
    return decide(history, good, step, reports, [groups] * 2 if groups else [], skips=skips, can_repeat=can_repeat)


@pytest.mark.parametrize(
    ("reports", "groups", "blamed"),
    [
        pytest.param(finite(0, 1, 2), REPLICAS, None, id="on all ranks"),
        pytest.param(finite(0, 1, 2, gradients=(0, 1, 0)), REPLICAS, 1, id="from one gradient"),
        pytest.param(finite(0, 1, 2, gradients=(2, 2, 3)), REPLICAS, 2, id="from one gradient, some steps ago"),
        pytest.param(finite(0, 1, 2, gradients=(1, 1, 0)), REPLICAS, None, id="from two gradients"),
        pytest.param(finite(2), REPLICAS, 2, id="in one replica"),
        pytest.param(finite(2), SHARDS, None, id="in one shard, which any rank's gradient reaches"),
        pytest.param(finite(2), [], None, id="in a rank that was never compared"),
        pytest.param(finite(0, gradients=(1, 0, 0)), SHARDS, None, id="in the first stage of a pipeline"),
        pytest.param(finite(0, ranks=1), [0], 0, id="in the only rank"),
    ],
)
def test_a_nan_that_comes_once_counts_only_against_the_host_where_it_began(reports, groups, blamed):
    first = verdict(reports, groups=groups)
    assert (first.outcome, first.blamed) == (Outcome.REPEAT, None)
    second = verdict(finite(ranks=len(reports)), first.history, groups)
    assert (second.outcome, second.blamed, second.history.case) == (Outcome.HARDWARE, blamed, None)


def test_the_blame_stays_with_the_host_when_ranks_move():
    history = verdict(finite(2)).history
    assert verdict([Findings("host2"), Findings("host0"), Findings("host1")], history).blamed == 0
    assert verdict([Findings("host0"), Findings("host1"), Findings("spare")], history).blamed is None


def test_a_repeat_with_another_number_of_ranks_proves_nothing():
    history = verdict(finite(1)).history
    good = verdict(finite(ranks=2), history)
    assert (good.outcome, good.history.case) == (Outcome.GOOD, None)
    assert verdict(finite(1, ranks=2), history).outcome is Outcome.REPEAT


def test_after_steps_without_a_look_the_repeat_finds_the_very_step():
    first = verdict(finite(1), good=1)
    assert first.text.startswith("one of the steps 1 to 4 has put NaN or inf into weight on rank 1")
    assert verdict(finite(), first.history, good=1, step=2) == (Outcome.GOOD, "", first.history, None)
    second = verdict(finite(1), first.history, good=2, step=3)
    assert (second.outcome, second.blamed) == (Outcome.DATA, None)
    assert second.history.end.startswith("step 2 has put")


@pytest.mark.parametrize(
    ("skipped", "outcome"),
    [
        ((), Outcome.SKIP),
        (range(21 - MOST_SKIPS, 20), Outcome.SKIP),
        (range(20 - MOST_SKIPS, 20), Outcome.DATA),
        ((20,), Outcome.DATA),
    ],
)
def test_a_step_is_skipped_while_that_helps(skipped, outcome):
    history = verdict(finite(1), History(skipped=tuple(skipped)), good=20, step=21, skips=True).history
    second = verdict(finite(1), history, good=20, step=21, skips=True)
    assert second.outcome is outcome
    assert second.history.skipped == (*skipped, *[20] * (outcome is Outcome.SKIP))


def test_without_a_memory_that_outlives_the_ranks_the_first_nan_ends_the_job():
    assert verdict(finite(1), skips=True, can_repeat=False).outcome is Outcome.DATA


@pytest.mark.parametrize(
    ("reports", "groups", "blamed"),
    [
        (having((1, 2), (1, 2), (1, 3)), None, 2),
        (having((7, 8), (1, 2), (1, 2)), None, 0),
        (having((1, 2), (3, 4), (1, 2), (3, 5), (1, 2), (3, 4)), [0, 1] * 3, 3),
        (having((1, 2), (1, 3)), None, None),
    ],
)
def test_one_replica_that_differs_is_outvoted_unless_it_does_so_again(reports, groups, blamed):
    first = verdict(reports, groups=groups)
    assert first.outcome is Outcome.OUTVOTED
    assert verdict(finite(ranks=3) * 2 if groups else finite(ranks=len(reports)), first.history, groups).history.case
    equal = verdict(having(*[(1, 2)] * len(reports)), first.history, groups)
    assert (equal.outcome, equal.blamed) == (Outcome.HARDWARE, blamed)
    again = verdict(reports, first.history, groups)
    assert (again.outcome, again.blamed, again.history.case) == (Outcome.GOOD, None, None)


@pytest.mark.parametrize(
    ("reports", "groups"),
    [
        pytest.param(having((1, 2), (3, 4), (5, 6)), None, id="local SGD"),
        pytest.param(having((1, 2), (3, 4)), None, id="local SGD on two ranks"),
        pytest.param(having((1, 2), (1, 2), (3, 2), (3, 2)), None, id="two halves"),
        pytest.param(having((1, 2, 0), (1, 2, 0), (1, 2, 9)), None, id="an expert that gets its first tokens"),
        pytest.param(having((1, 2), (1, 2), (1, 3)), SHARDS, id="ranks that have differed before"),
        pytest.param(having((1, 2), (1, 2), (1, 3)), [], id="the first comparison"),
    ],
)
def test_ranks_may_differ_for_a_reason(reports, groups):
    assert verdict(reports, groups=groups) == (Outcome.GOOD, "", NEW, None)


def test_ranks_that_have_differed_are_no_replicas_when_they_are_equal_again():
    apart = regrouped([REPLICAS] * 2, having((1, 2), (3, 4), (1, 2)))
    assert apart == [[0, 1, 0], REPLICAS] == regrouped(apart, having((1, 2), (1, 2), (1, 2)))


@pytest.mark.parametrize(("digests", "is_even"), [((5, 2**70, 5), True), ((5, 9, 6), False)])
def test_the_vote_shows_whether_replicas_are_equal(digests, is_even):
    total = sum(imbalance(rank, [[0, 1, 0]], [digest]) for rank, digest in enumerate(digests))
    assert (total % 2**64 == 0) == is_even


def test_the_argument_wins_over_the_variable_and_a_wrong_word_is_named():
    assert [mode_from(None, {}), mode_from(None, {"SEAMARK_BAD_STEPS": "Skip"})] == ["stop", "skip"]
    assert mode_from("off", {"SEAMARK_BAD_STEPS": "skip"}) == "off"
    with pytest.raises(ValueError, match="SEAMARK_BAD_STEPS=no is not valid: set it to stop, skip or off"):
        mode_from(None, {"SEAMARK_BAD_STEPS": "no"})
