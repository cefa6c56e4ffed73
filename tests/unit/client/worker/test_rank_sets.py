"""Which processes below a worker become ranks, and whose snapshots they get."""

from __future__ import annotations

import pytest

from seamark._base.environment import WorkerEnvironment
from seamark._base.exceptions import MissingEnvironmentError
from seamark._worker.host.rank_sets import SIDE_BY_SIDE, SIDE_PROCESS, RankSets


def with_two_ranks() -> RankSets:
    sets, first = RankSets().now(0, ()).admit("a", 10, [1], command=7)
    sets, second = sets.admit("a", 11, [10, 1], command=7)
    assert first == second == ""
    return sets


def test_the_ranks_of_a_group_are_one_set_even_if_one_has_started_the_other() -> None:
    assert (with_two_ranks().number, with_two_ranks().pids) == (1, (10, 11))


def test_a_training_below_a_rank_is_no_rank_and_changes_nothing() -> None:
    assert with_two_ranks().admit("b", 12, [11, 1], command=8) == (with_two_ranks(), SIDE_PROCESS)


def test_after_trainings_side_by_side_none_is_a_rank_in_any_generation() -> None:
    sets, refusal = with_two_ranks().admit("b", 12, [1], command=7)
    assert refusal == sets.now(1, ()).admit("c", 13, [1], command=7)[1] == SIDE_BY_SIDE


def test_sets_in_turn_are_counted_anew_in_each_generation() -> None:
    sets, _ = with_two_ranks().now(0, ()).admit("b", 12, [1], command=8)
    assert (sets.number, sets.now(1, (12,)).number_for("c")) == (2, 1)


def test_a_later_set_keeps_its_snapshots_only_with_the_same_arguments() -> None:
    restarted = with_two_ranks().now(0, ()).admit("b", 12, [1], command=8)[0].now(1, ())
    assert restarted.outdated(1, command=9) == []
    assert restarted.outdated(2, command=8) == [1]
    assert restarted.outdated(2, command=9) == [1, 2]


def test_what_needs_a_member_of_the_job_is_refused_below_a_command() -> None:
    with pytest.raises(MissingEnvironmentError, match="need ranks that Seamark starts"):
        WorkerEnvironment.read({"SEAMARK_COMMAND": "1", "RANK": "1", "WORLD_SIZE": "2"})
