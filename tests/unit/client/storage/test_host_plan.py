"""A host's plan for its room and costs, and the budget that gives the room."""

from __future__ import annotations

import itertools
import math

import pytest

from seamark._storage.host_plan import (
    Costs,
    Failures,
    Need,
    Wishes,
    plan_for,
    rest_after_copy,
    room_for,
    warning_of_time,
)
from seamark._storage.memory.budget import Concession, allowance, margin, seconds_to_next_look

MB, GB = 1 << 20, 1 << 30
STATE = 100 * MB
NEW_RUN, DEFAULTS = Failures(), Wishes()


def room(copies, *, mirrored=None, slots=2, cause=""):
    """One host, or with ``mirrored`` two, of which the other has plenty of memory."""
    own = Need("small", int(copies * STATE), STATE, mirrored or 0, STATE, slots, cause)
    if mirrored is None:
        return room_for([own], [])
    return room_for([own, Need("large", 10**15, STATE, mirrored, mirrored, slots)], [1, 0])


@pytest.mark.parametrize(
    ("copies", "mirrored", "slots", "mirrors", "loss"),
    [
        (50, None, 2, False, ""),
        (2, None, 2, False, ""),
        (1.9, None, 1, False, "after a failure during a snapshot, the run resumes from its last checkpoint"),
        (0.9, None, 0, False, "none are taken, so checkpoints block training"),
        (2.1, MB, 2, True, ""),
        (1.1, MB, 1, True, "after a failure during a snapshot, the run"),
        (4, STATE, 2, True, ""),
        (3.9, STATE, 2, False, "which need 400 MB and may take 390 MB: after the loss of a host, the run"),
        (1, STATE, 1, False, "after a failure during a snapshot or the loss of a host"),
        (0, STATE, 0, False, "none are taken"),
    ],
)
def test_less_memory_gives_less_protection_and_one_warning(copies, mirrored, slots, mirrors, loss):
    found = room(copies, mirrored=mirrored)
    assert (found.slots, found.mirrors, bool(found.warning)) == (slots, mirrors, bool(loss))
    assert loss in found.warning
    assert "large" not in found.warning
    assert found.taken["small"] <= copies * STATE


@pytest.mark.parametrize(("copies", "slots"), [(2.5, 2), (3, 3), (50, 4)])
def test_further_buffers_come_only_on_request_and_their_lack_is_no_warning(copies, slots):
    found = room(copies, slots=4)
    assert (found.slots, found.warning) == (slots, "")


def test_the_ranks_of_a_host_share_its_budget():
    needs = [Need("a", 220 * MB, STATE // 8)] * 8
    assert room_for(needs, []).taken == {"a": 2 * STATE}
    assert room_for(needs, []).headroom == pytest.approx(1.1)


def test_a_host_that_has_given_way_names_the_cause():
    assert "given memory back, because it was asked: none are taken" in room(0, cause="it was asked").warning


@pytest.mark.parametrize("slots", [0, 1, 2])
@pytest.mark.parametrize("max_interval", [10.0, 1800.0])
def test_a_run_without_failures_is_blocked_for_at_most_five_percent(slots, max_interval):
    sizes = [1e-3, 0.1, 3.0, 40.0, 1000.0]
    for snapshot, write, age in itertools.product(sizes, sizes, [0.0, 3600.0, 1e7]):
        plan = plan_for(slots, Costs(snapshot, write, age), Failures(age), Wishes(max_interval=max_interval))
        save = snapshot if slots else write
        blocked = snapshot / (snapshot + plan.snapshot_every) + save / (save + plan.save_from)
        assert blocked <= 0.05 + 1e-9
        assert plan.blocked + plan.extra_share <= 0.05 + 1e-9
        assert write / (write + plan.save_from) <= 0.2 + 1e-9
        assert plan.save_every >= plan.save_from >= min(60, max_interval)


def test_the_users_intervals_hold_whatever_they_cost():
    plan = plan_for(0, Costs(1.0, 30.0), NEW_RUN, Wishes(0.5, 10.0))
    assert (plan.snapshot_every, plan.save_every, plan.save_from) == (2.0, 10.0, 10.0)
    assert plan_for(2, Costs(1.0), NEW_RUN, Wishes(None, math.inf))[:2] == (0.0, math.inf)


def test_the_first_blocking_checkpoint_spares_a_short_job():
    assert plan_for(0, Costs(0.01), NEW_RUN, DEFAULTS).save_every == 300


def test_a_run_that_fails_often_saves_more_than_a_calm_one():
    calm, failing = (plan_for(0, Costs(0.1, 100.0), Failures(3000.0, total), DEFAULTS) for total in (0, 5))
    assert (calm.save_every, failing.save_every) == pytest.approx((2400, 400))


@pytest.mark.parametrize(
    ("hours", "setting", "longest"), [(0, 1800, 300), (4, 1800, 300), (12, 1800, 900), (99, 1800, 1800), (99, 300, 300)]
)
def test_the_limit_of_the_intervals_grows_with_the_age_of_the_job(hours, setting, longest):
    plan = plan_for(2, Costs(1.0, 1.0, 3600.0 * hours), Failures(1e7), Wishes(max_interval=setting))
    assert (plan.snapshot_every, plan.save_every) == pytest.approx((0.95 * longest, longest))


@pytest.mark.parametrize(("cost", "percent"), [(0.5, 0.1), (5.0, 0.4)])
def test_a_calm_month_loses_little(cost, percent):
    month, trained, lost = 30 * 86400.0, 0.0, 0.0
    while trained < month:
        interval = plan_for(2, Costs(cost, age=trained), Failures(trained), DEFAULTS).snapshot_every
        # One failure in the month repeats half of an interval, whenever it comes.
        trained, lost = trained + interval, lost + cost + interval / month * interval / 2
    assert 100 * lost / month < percent


def test_each_kind_of_failure_shortens_the_intervals_that_it_needs():
    def intervals(failures):
        plan = plan_for(2, Costs(0.5), failures, DEFAULTS)
        return plan.snapshot_every, plan.save_every

    calm = Failures(seconds=3000.0)
    assert intervals(calm) == pytest.approx((60, 219), abs=0.1)
    for source, shortens_saves in [("memory", False), ("other host", False), ("disk", True)]:
        shorter = [now < then for now, then in zip(intervals(calm.after_restart(source)), intervals(calm), strict=True)]
        assert shorter == [True, shortens_saves]
    assert calm._replace(is_stopped=True).after_restart("disk") == calm


@pytest.mark.parametrize(
    ("took", "late", "every", "rest"),
    [(0.05, 0, None, 0), (10, 0, None, 40), (10, 15, None, 25), (10, 500, None, 20), (10, 5, 60, 50), (10, 0, 0, 0)],
)
def test_the_rest_after_a_copy(took, late, every, rest):
    assert rest_after_copy(took, late, every) == pytest.approx(rest)


@pytest.mark.parametrize(
    ("lost_memories", "least", "most"), [(0, 0.2, 0.2), (1, 0.2, 0.2), (120, 0.3, 0.4), (5_000, 0.5, 0.5)]
)
def test_slow_storage_rests_less_only_in_a_run_that_often_goes_back_to_checkpoints(lost_memories, least, most):
    month = Failures(30 * 86_400.0, total=5_000, lost_memories=lost_memories)
    plan = plan_for(2, Costs(snapshot=0.5, write=200.0, age=3_600.0), month, DEFAULTS)
    assert least <= 200.0 / (200.0 + plan.save_every) <= most


@pytest.mark.parametrize("between_snapshots", [1.0, 12.0, 19.9, 24.0])
def test_copies_that_wait_for_snapshots_keep_the_network_busy_for_a_fifth_of_the_time(between_snapshots):
    took, began, late = 10.0, 0.0, 0.0
    for count in range(1, 200):
        ready = began + took + rest_after_copy(took, late)
        began = math.ceil(ready / between_snapshots) * between_snapshots
        late = began - ready
        assert count * took <= 0.2001 * began
    assert count * took >= 0.19 * began


@pytest.mark.parametrize(
    ("copies", "costs", "wishes", "line"),
    [
        (2, Costs(0.01, 5.0, 600.0), DEFAULTS, ""),
        (2, Costs(2.0, 5.0, 10.0), DEFAULTS, ""),
        (
            2,
            Costs(2.0, 5.0, 600.0),
            DEFAULTS,
            "snapshots block training for 3.5 % of the time: one of 104.9 MB takes 2",
        ),
        (2, Costs(2.0, 5.0, 600.0), Wishes(0.05), ""),
        (0, Costs(0.001), DEFAULTS, ""),
        (0, Costs(0.001, 12.0), DEFAULTS, "takes 12.0 s, and comes every 288.0 s. With memory for snapshots"),
        (0, Costs(0.001, 12.0), Wishes(save_every=12.0), "checkpoints block training for 50.1 % of the time"),
    ],
)
def test_a_blocked_share_above_one_percent_gets_a_line(copies, costs, wishes, line):
    found = room(copies)
    warning = warning_of_time(found, costs, wishes, plan_for(found.slots, costs, Failures(costs.age), wishes))
    assert line in warning
    assert bool(warning) == bool(line)


def test_snapshots_take_half_of_the_free_memory_or_what_the_user_says():
    assert [allowance(GB, 3 * GB, setting) for setting in (None, 100, 10**6)] == [2 * GB, 100 * MB, 4 * GB]


def test_the_memory_is_watched_more_closely_as_it_runs_out():
    looks = [seconds_to_next_look(margin(40 * GB, free * GB, None)) for free in (500, 20, 11, 9)]
    assert looks == sorted(looks, reverse=True)
    assert margin(40 * GB, 9 * GB, None) < 0 < margin(40 * GB, 11 * GB, None)
    assert margin(40 * GB, 0, 50_000) == margin(MB, 0, None) == math.inf


def test_a_later_job_forgets_a_concession_only_with_more_memory_or_another_setting():
    given = Concession(0, "a kill", total=64 * GB)
    jobs = [(64 * GB, None), (32 * GB, None), (128 * GB, None), (64 * GB, 20_000)]
    assert [given.holds_for(*job) for job in jobs] == [True, True, False, False]
