"""The intervals of snapshots and saves, and the steps that follow from them, with a simulated clock."""

import itertools

import pytest

from seamark._engine.pacing import REPORT_AFTER, Pacing, StepPlan, Stretch


def simulate(steps, *, share="auto", cost=0.5, seconds=lambda step: 0.1, saves=(), epoch=0, longest=60.0):
    """Returns the pacing, and the steps with a vote and with a snapshot. The hooks take 1 ms in each step."""
    pacing, plan, votes, snapshots = Pacing(share), StepPlan(), [], []
    for step in range(1, steps):
        pacing.add_event(step - 1, seconds(step - 1), has_saved=step - 1 in saves)
        if step >= plan.vote or (step - 1 in saves and pacing.has_extra):
            if since := votes and range(votes[-1], step):
                stretch = Stretch(len(since), sum(map(seconds, since)), 0.001 * len(since))
                pacing.add_stretch(step, stretch, epoch - 1 - step % epoch if epoch else None)
            plan = pacing.plan(step, has_snapshot=(has_snapshot := step >= plan.snapshot))
            plan = plan._replace(vote=pacing.calm_vote(step, plan, longest))
            votes.append(step)
            if has_snapshot:
                snapshots.append(step)
                pacing.add_cost(cost)
    return pacing, votes, snapshots


def distances(steps):
    return [later - earlier for earlier, later in itertools.pairwise(steps)]


def test_a_calm_job_gets_ever_rarer_snapshots_after_its_credit():
    gaps = distances(simulate(10_000, seconds=lambda _: 10.0)[2])
    assert (gaps[:4], gaps[-1]) == ([1] * 4, 32)
    assert gaps == sorted(gaps)


@pytest.mark.parametrize("cost", [0.05, 2.0, 40.0])
def test_snapshots_for_evaluations_and_saves_keep_a_calm_run_below_five_percent(cost):
    events = range(0, 60_000, 50)
    snapshots = simulate(60_000, cost=cost, seconds=lambda step: 10.0 if step in events else 1.0, saves=events)[2]
    later = [step for step in snapshots if step >= 1_000]
    assert cost * len(later) / (59_000 * 1.18 + cost * len(later)) <= 0.05


def test_a_later_job_continues_with_the_cost_and_the_credit():
    earlier, later = simulate(100)[0], Pacing("auto")
    later.resume(earlier.for_next_job)
    later.add_stretch(100, Stretch(1, 0.1, 0.0), None)
    assert (later.cost, later.has_settled) == (0.5, True)
    assert later.plan(100, has_snapshot=True).snapshot > 300


@pytest.mark.parametrize(("share", "gap"), [(None, 1), (0.02, 250), (0.5, 10)])
def test_an_explicit_share_sets_the_distance(share, gap):
    snapshots = simulate(3000, share=share, saves=range(0, 3000, 70))[2]
    assert distances(snapshots)[-5:] == pytest.approx([gap] * 5, rel=0.11)


@pytest.mark.parametrize(("seconds", "most"), [(0.001, 100), (0.125, 8), (3.0, 1)])
def test_the_ranks_vote_once_a_second_while_a_checkpoint_is_due(seconds, most):
    assert max(distances(simulate(1000, seconds=lambda _: seconds, longest=0.0)[1])) == most


@pytest.mark.parametrize(("seconds", "most"), [(0.125, 480), (1.0, 60), (100.0, 1)])
def test_votes_back_off_to_one_a_minute(seconds, most):
    _, votes, snapshots = simulate(20_000, share=0.001, seconds=lambda _: seconds)
    assert max(distances(votes)) == most
    assert len([step for step in votes if snapshots[-2] < step <= snapshots[-1]]) <= 14


@pytest.mark.parametrize("first", [499, 500])
def test_a_snapshot_comes_before_each_evaluation_and_after_each_checkpoint_but_the_first(first):
    events = range(first, 4000, 500)
    snapshots = simulate(4100, seconds=lambda step: 60.0 if step in events else 0.1, saves=events)[2]
    assert {step + after for step in events[1:] for after in (0, 1)} <= set(snapshots)
    assert set(range(first + 1, first + 12)) & set(snapshots)


def test_the_first_epoch_ends_between_two_snapshots():
    assert {699, 700} <= set(simulate(800, epoch=700)[2])


def test_a_script_that_saves_in_each_step_gets_a_bounded_share():
    assert 0.5 * len(simulate(20_000, saves=range(20_000))[2]) / 2000 < 0.025


def test_the_summary_counts_the_hooks():
    pacing = simulate(400, share=0.02, seconds=lambda _: 0.125)[0]
    line = pacing.summary(state=1000, memory=3000, saves=0, has_replicas=False)
    assert pacing.is_measured
    assert "500.0 ms. Seamark takes 2.8 % of the time in all, of which 0.8 % is for its hooks" in line
    assert line.endswith("a failure repeats up to 200 steps (25.0 s)")


def test_the_credit_ends_after_200_snapshots_however_cheap_they_are():
    pacing, planned = Pacing("auto"), []
    for step in range(210):
        pacing.add_stretch(step, Stretch(1, 0.001, 0.0), None)
        pacing.add_cost(0.001)
        planned.append(pacing.plan(step, has_snapshot=True).snapshot - step)
    assert planned.count(1) == 199


def test_the_cost_of_a_small_state_is_reported_while_each_step_still_has_a_snapshot():
    pacing, measured = Pacing("auto"), []
    for step in range(190):
        pacing.add_stretch(step, Stretch(1, 0.125, 0.0), None)
        pacing.add_cost(0.001)
        assert pacing.plan(step, has_snapshot=True).snapshot == step + 1
        measured.append(pacing.is_measured)
    assert (measured.index(True) + 1) * 0.125 == REPORT_AFTER
