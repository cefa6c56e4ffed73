"""The table of a lifecycle's transitions, tested without torch."""

import itertools
import subprocess
import sys

import pytest

from seamark._base.transitions import InvalidTransition
from seamark._engine.phases import STEPPING, Effect, LoopEvent, LoopPhase, transition


@pytest.fixture(autouse=True)
def _as_in_a_users_job(monkeypatch):
    """The properties below also hold for sequences with events that the table lacks."""
    monkeypatch.delenv("SEAMARK_STRICT_TRANSITIONS")


def test_an_event_without_a_row_fails_in_tests_and_changes_nothing_in_a_job(monkeypatch):
    assert transition(LoopPhase.FINISHED, LoopEvent.STATE_FOUND) == (LoopPhase.FINISHED, ())
    monkeypatch.setenv("SEAMARK_STRICT_TRANSITIONS", "1")
    with pytest.raises(InvalidTransition, match="FINISHED.*STATE_FOUND"):
        transition(LoopPhase.FINISHED, LoopEvent.STATE_FOUND)


def follow(events, phase=LoopPhase.SETUP):
    effects = []
    for event in events.split() if isinstance(events, str) else events:
        phase, new = transition(phase, LoopEvent[event] if isinstance(event, str) else event)
        effects += new
    return phase, effects


def test_the_table_needs_no_torch():
    code = "import sys, seamark._engine.phases; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


RESUME = "STATE_FOUND LOOP_ENTERED POSITION_REACHED"


@pytest.mark.parametrize(
    ("events", "phase", "last_effects"),
    [
        ("LOOP_ENTERED", "TRAINING", "WATCH"),
        ("LOOP_ENTERED POSITION_REACHED", "TRAINING", ""),
        ("STATE_FOUND", "SEEKING", ""),
        ("STATE_FOUND LOOP_ENTERED CODE_RERUNS", "SEEKING", "BEGIN_RERUN"),
        (RESUME, "TRAINING", "LOAD_STATE"),
        ("STATE_FOUND LOOP_ENTERED LOOP_LEFT", "SEEKING", "UNWATCH RESTORE_SIGTERM"),
        ("STATE_FOUND LOOP_ENTERED GAVE_UP", "REFUSED", ""),
        ("LOOP_ENTERED LOOP_LEFT", "SETUP", "END_CHECK UNWATCH RESTORE_SIGTERM"),
        ("LOOP_ENTERED HOOK_FAILED", "VOTING_ONLY", "MARK_UNPROTECTED"),
        ("LOOP_ENTERED HOOK_FAILED HOOK_FAILED", "VOTING_ONLY", ""),
        ("GAVE_UP", "UNPROTECTED", "RELEASE_STATE"),
        (f"{RESUME} GAVE_UP", "UNPROTECTED", "END_CHECK UNWATCH RESTORE_SIGTERM RELEASE_STATE"),
        ("LOOP_ENTERED EXIT_RAISED", "STOPPING", ""),
        ("LOOP_ENTERED EXIT_RAISED CLOSED", "FINISHED", "UNWATCH RELEASE_STATE"),
        ("LOOP_ENTERED CLOSED", "FINISHED", "END_CHECK UNWATCH RESTORE_SIGTERM RELEASE_STATE"),
    ],
)
def test_what_the_last_event_does(events, phase, last_effects):
    before, _, last = events.rpartition(" ")
    assert follow(last, follow(before)[0]) == (LoopPhase[phase], [Effect[name] for name in last_effects.split()])


def histories():
    return itertools.chain.from_iterable(itertools.product(LoopEvent, repeat=length) for length in range(5))


def test_every_phase_is_reached():
    assert {follow(events)[0] for events in histories()} == set(LoopPhase)


def test_a_found_state_is_loaded_exactly_once_before_any_step():
    for events in histories():
        phase, effects = follow(events, LoopPhase.SEEKING)
        if phase in (*STEPPING, LoopPhase.UNPROTECTED) and LoopEvent.STATE_FOUND not in events:
            assert effects.count(Effect.LOAD_STATE) == 1, events


def test_closing_releases_the_state_once_and_ends_the_hang_detection():
    for events in histories():
        phase, effects = follow((*events, LoopEvent.CLOSED))
        watching = [effect for effect in effects if effect in (Effect.WATCH, Effect.UNWATCH)]
        assert (phase, effects.count(Effect.RELEASE_STATE)) == (LoopPhase.FINISHED, 1), events
        assert watching[-1:] != [Effect.WATCH], events


@pytest.mark.parametrize("phase", [LoopPhase.UNPROTECTED, LoopPhase.STOPPING, LoopPhase.REFUSED, LoopPhase.FINISHED])
@pytest.mark.parametrize("event", LoopEvent)
def test_a_loop_that_has_lost_its_protection_never_gets_it_back(phase, event):
    assert transition(phase, event).phase in (phase, LoopPhase.FINISHED)
