"""The phases of a run, and the stages that its record stores."""

import pytest

from seamark._auto.phases import IN_LOOP, REPLAY, TRANSITIONS, RunEvent, RunPhase, ScriptPosition, is_loop
from seamark._base.transitions import InvalidTransition


def follow(first, events):
    """Returns the phase and the stage after each event. Each loop is recorded unless it is dropped."""
    position = ScriptPosition(RunPhase[first])
    history = []
    for count, event in enumerate(events.split(), 1):
        position.advance(RunEvent[event], events.split()[:count].count("LOOP_ENDED"))
        assert is_loop(position.stage) == (position.phase in IN_LOOP)
        history.append(f"{position.phase.name}:{position.stage}")
    return " ".join(history)


@pytest.mark.parametrize(
    ("first", "events", "history"),
    [
        ("FIRST_SETUP", "LOOP_BEGUN LOOP_ENDED LOOP_BEGUN", "TRAINING:1 AFTER_LOOP:2 TRAINING:3"),
        ("FIRST_SETUP", "LOOP_BEGUN FIRST_LOOP_DROPPED LOOP_BEGUN", "TRAINING:1 FIRST_SETUP:0 TRAINING:1"),
        ("REPEATED_SETUP", "LOOP_BEGUN CODE_RERUNS REPLAY_ENDED", "SEEKING:1 REPEATED_TOP:1 TRAINING:1"),
        (
            "REPEATED_SETUP",
            "LOOP_BEGUN EARLIER_LOOP_RESTORED LOOP_ENDED LOOP_BEGUN REPLAY_ENDED",
            "SEEKING:1 REPEATED_STEPS:1 REPEATED_AFTER_LOOP:2 SEEKING:3 TRAINING:3",
        ),
        # A launcher whose ranks have resumed, and a new host without the record.
        ("REPEATED_SETUP", "REPLAY_ENDED", "FIRST_SETUP:0"),
        ("FIRST_SETUP", "LOOP_BEGUN CODE_RERUNS REPLAY_ENDED", "TRAINING:1 UNRECORDED_RERUN:1 TRAINING:1"),
    ],
)
def test_the_course_of_a_script(first, events, history):
    assert follow(first, events) == history


def test_a_replay_can_end_in_each_of_its_phases_and_never_begins_again():
    assert all(TRANSITIONS[phase, RunEvent.REPLAY_ENDED] not in REPLAY for phase in REPLAY)
    assert all(phase in REPLAY for (phase, _), following in TRANSITIONS.items() if following in REPLAY)


def test_an_event_without_a_row_fails_in_tests_and_changes_nothing_in_a_job(monkeypatch):
    with pytest.raises(InvalidTransition, match="FIRST_SETUP.*CODE_RERUNS"):
        follow("FIRST_SETUP", "CODE_RERUNS")
    monkeypatch.delenv("SEAMARK_STRICT_TRANSITIONS")
    assert follow("FIRST_SETUP", "CODE_RERUNS") == "FIRST_SETUP:0"
