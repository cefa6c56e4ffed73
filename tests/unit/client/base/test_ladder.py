"""The rule that chooses how a run continues."""

import itertools

import pytest

from seamark._base.ladder import LONGEST_REPLAY, Facts, Obstacle, Rung, choose_rung, cost_of, why_not_snapshot

SNAPSHOT, ANCHOR, REPLAY, OWN_RESUME, STOP = Rung
LONG = LONGEST_REPLAY


def certain(rung: Rung) -> Obstacle:
    return Obstacle("a queue", rung, is_certain=True)


def suspected(rung: Rung) -> Obstacle:
    return Obstacle("a thread", rung, is_certain=False)


@pytest.mark.parametrize(
    ("facts", "rung"),
    [
        (Facts(has_anchor=True, can_resume_itself=True), SNAPSHOT),
        (Facts([SNAPSHOT], has_anchor=True), ANCHOR),
        (Facts(has_files=False, has_anchor=True), ANCHOR),
        (Facts(has_files=False), REPLAY),
        (Facts(has_files=False, seconds=LONG), STOP),
        (Facts(has_files=False, accepts_difference=True), SNAPSHOT),
        (Facts([SNAPSHOT], can_resume_itself=True), REPLAY),
        (Facts([SNAPSHOT, ANCHOR], has_anchor=True, seconds=LONG - 1), REPLAY),
        (Facts([SNAPSHOT], seconds=LONG, can_resume_itself=True), OWN_RESUME),
        (Facts([SNAPSHOT], can_replay=False, can_resume_itself=True), OWN_RESUME),
        (Facts([SNAPSHOT], seconds=LONG), STOP),
        (Facts(obstacles=[certain(ANCHOR)], has_anchor=True), ANCHOR),
        (Facts(obstacles=[certain(ANCHOR)]), REPLAY),
        (Facts(obstacles=[certain(ANCHOR), certain(REPLAY)], has_anchor=True, seconds=LONG), STOP),
        (Facts(obstacles=[certain(OWN_RESUME)]), STOP),
        (Facts(obstacles=[suspected(ANCHOR)], has_anchor=True), ANCHOR),
        (Facts(obstacles=[suspected(REPLAY)], has_anchor=True), REPLAY),
        (Facts(obstacles=[suspected(STOP)], can_resume_itself=True), REPLAY),
        (Facts(obstacles=[suspected(REPLAY)], seconds=LONG, can_resume_itself=True), SNAPSHOT),
        (Facts(obstacles=[suspected(REPLAY), certain(ANCHOR)], has_anchor=True, seconds=LONG), ANCHOR),
        # Replays share their hour if there is another way.
        (Facts([SNAPSHOT], seconds=LONG / 2, replayed_seconds=LONG / 2, can_resume_itself=True), OWN_RESUME),
        (Facts(obstacles=[suspected(REPLAY)], seconds=LONG / 2, replayed_seconds=LONG / 2), SNAPSHOT),
        (Facts([SNAPSHOT], seconds=LONG / 2, replayed_seconds=9 * LONG), REPLAY),
        (Facts(avoided=[SNAPSHOT], has_anchor=True), ANCHOR),
        (Facts(avoided=[SNAPSHOT], seconds=LONG, can_resume_itself=True), OWN_RESUME),
        (Facts(avoided=[SNAPSHOT, ANCHOR], has_anchor=True, seconds=LONG), SNAPSHOT),
        (Facts(has_anchor=True, differs_after_edit=True), STOP),
        (Facts([SNAPSHOT], [certain(STOP)], differs_after_edit=True, accepts_difference=True), SNAPSHOT),
    ],
)
def test_the_highest_rung_that_can_be_right_is_chosen(facts, rung):
    assert choose_rung(facts) is rung


def test_falls_end_and_a_suspicion_alone_stops_nothing():
    flags = [False, True]
    for rung, has_anchor, can_replay, seconds, can_resume in itertools.product(Rung, flags, flags, [0, LONG], flags):
        facts = Facts([], [suspected(rung)], has_anchor, can_replay, seconds, can_resume_itself=can_resume)
        assert choose_rung(facts) <= REPLAY
        while (chosen := choose_rung(facts)) <= ANCHOR:
            assert chosen not in facts.failed
            facts = facts._replace(failed=[*facts.failed, chosen])


@pytest.mark.parametrize(
    ("facts", "cause"),
    [
        (Facts([SNAPSHOT], [suspected(REPLAY)]), "an earlier resume of this run has differed from its first pass"),
        (Facts([SNAPSHOT], [suspected(REPLAY), certain(ANCHOR)]), "snapshots lack a queue"),
        (Facts([], [suspected(REPLAY)]), "snapshots may lack a thread"),
    ],
)
def test_the_cause_of_a_fall_is_the_strongest_evidence(facts, cause):
    assert why_not_snapshot(facts) == cause


@pytest.mark.parametrize(
    ("obstacle", "seconds", "words"),
    [
        (certain(ANCHOR), LONG, "snapshots lack a queue, so a failure would repeat the epoch"),
        (certain(REPLAY), 0, "so a failure would repeat the run from its start, and after an hour"),
        (certain(REPLAY), LONG, "so after a failure, the job stops or needs the script's own"),
        (suspected(REPLAY), 0, "may lack a thread, so a failure in the first hour"),
        (suspected(REPLAY), LONG, "so if a resume differs"),
    ],
)
def test_the_cost_of_an_obstacle_depends_on_the_time_that_the_run_has_trained(obstacle, seconds, words):
    assert words in cost_of(obstacle, seconds)
