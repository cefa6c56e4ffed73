"""The phases of a training loop's lifecycle, and the transitions between them. This module is pure."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from seamark._base.transitions import note_missing_row


class LoopPhase(Enum):
    """Where a training loop is in its lifecycle."""

    SETUP = auto()
    """No loop is running, and no saved state waits to be loaded. With ``track``, also the time between two loops."""
    SEEKING = auto()
    """A saved state was found, and the adapter fast-forwards the script to its position."""
    TRAINING = auto()
    """The loop runs its steps, and takes snapshots."""
    VOTING_ONLY = auto()
    """After an internal error, this rank takes no snapshots. It still votes, so that no other rank waits for it."""
    UNPROTECTED = auto()
    """The loop continues as it would without Seamark."""
    STOPPING = auto()
    """The process is exiting, usually because it has saved its state after SIGTERM."""
    REFUSED = auto()
    """The saved state could not be resumed. Training must not start again and overwrite it."""
    FINISHED = auto()
    """The adapter has closed the lifecycle, and Seamark no longer refers to the script's objects."""


class LoopEvent(Enum):
    """What an adapter, or the lifecycle itself, has observed."""

    STATE_FOUND = auto()
    LOOP_ENTERED = auto()
    CODE_RERUNS = auto()
    """Code before the saved position is about to run again."""
    POSITION_REACHED = auto()
    HOOK_FAILED = auto()
    """Seamark had an internal error outside of its collectives, so the ranks still agree on the next one."""
    GAVE_UP = auto()
    """The loop turned out to be unsupported, or Seamark had an internal error among its collectives."""
    EXIT_RAISED = auto()
    LOOP_LEFT = auto()
    CLOSED = auto()


class Effect(Enum):
    """What the lifecycle does in a transition."""

    WATCH = auto()
    """Enable hang detection, and defer SIGTERM until the state is saved."""
    UNWATCH = auto()
    """Disable hang detection."""
    RESTORE_SIGTERM = auto()
    """Let SIGTERM end the process again."""
    BEGIN_RERUN = auto()
    """Protect the script's files from code that runs again, and has written them already."""
    LOAD_STATE = auto()
    """Take the script's files back to the saved step, and load the state."""
    END_CHECK = auto()
    """Stop recording steps, and give the verdict on the resume if no vote has brought it."""
    MARK_UNPROTECTED = auto()
    """Record that a later attempt may need the script's own checkpoints."""
    RELEASE_STATE = auto()


class Transition(NamedTuple):
    """The next phase, and the effects to execute in order."""

    phase: LoopPhase
    effects: tuple[Effect, ...] = ()


STEPPING = (LoopPhase.TRAINING, LoopPhase.VOTING_ONLY)
"""The phases in which steps are counted."""

_NOT_STEPPING = tuple(phase for phase in LoopPhase if phase not in STEPPING)
_LEAVE = (Effect.UNWATCH, Effect.RESTORE_SIGTERM)
_CLOSE = (*_LEAVE, Effect.RELEASE_STATE)

_ROWS: list[tuple[tuple[LoopPhase, ...], LoopEvent, LoopPhase | None, tuple[Effect, ...]]] = [
    # In these phases, this event leads to this phase (None: the same one), with these effects.
    ((LoopPhase.SETUP,), LoopEvent.STATE_FOUND, LoopPhase.SEEKING, ()),
    ((LoopPhase.SETUP,), LoopEvent.LOOP_ENTERED, LoopPhase.TRAINING, (Effect.WATCH,)),
    ((LoopPhase.SEEKING, *STEPPING), LoopEvent.LOOP_ENTERED, None, (Effect.UNWATCH, Effect.WATCH)),
    ((LoopPhase.SEEKING,), LoopEvent.CODE_RERUNS, None, (Effect.BEGIN_RERUN,)),
    ((LoopPhase.SEEKING,), LoopEvent.POSITION_REACHED, LoopPhase.TRAINING, (Effect.LOAD_STATE,)),
    ((LoopPhase.TRAINING,), LoopEvent.HOOK_FAILED, LoopPhase.VOTING_ONLY, (Effect.MARK_UNPROTECTED,)),
    ((LoopPhase.SEEKING,), LoopEvent.GAVE_UP, LoopPhase.REFUSED, ()),
    ((LoopPhase.SETUP,), LoopEvent.GAVE_UP, LoopPhase.UNPROTECTED, (Effect.RELEASE_STATE,)),
    (STEPPING, LoopEvent.GAVE_UP, LoopPhase.UNPROTECTED, (Effect.END_CHECK, *_CLOSE)),
    ((LoopPhase.SEEKING, *STEPPING), LoopEvent.EXIT_RAISED, LoopPhase.STOPPING, ()),
    # ``track`` skips the loops before the interrupted one.
    ((LoopPhase.SEEKING,), LoopEvent.LOOP_LEFT, None, _LEAVE),
    (STEPPING, LoopEvent.LOOP_LEFT, LoopPhase.SETUP, (Effect.END_CHECK, *_LEAVE)),
    ((LoopPhase.SEEKING, LoopPhase.REFUSED), LoopEvent.CLOSED, LoopPhase.FINISHED, _CLOSE),
    (STEPPING, LoopEvent.CLOSED, LoopPhase.FINISHED, (Effect.END_CHECK, *_CLOSE)),
    # An exiting process must not get its SIGTERM a second time.
    ((LoopPhase.STOPPING,), LoopEvent.CLOSED, LoopPhase.FINISHED, (Effect.UNWATCH, Effect.RELEASE_STATE)),
    ((LoopPhase.SETUP,), LoopEvent.CLOSED, LoopPhase.FINISHED, (Effect.RELEASE_STATE,)),
    ((LoopPhase.UNPROTECTED,), LoopEvent.CLOSED, LoopPhase.FINISHED, ()),
    # These events are expected, but change nothing.
    (STEPPING, LoopEvent.POSITION_REACHED, None, ()),
    ((LoopPhase.VOTING_ONLY, *_NOT_STEPPING), LoopEvent.HOOK_FAILED, None, ()),
    ((LoopPhase.UNPROTECTED, LoopPhase.REFUSED), LoopEvent.GAVE_UP, None, ()),
    ((LoopPhase.SETUP, LoopPhase.UNPROTECTED, LoopPhase.REFUSED), LoopEvent.EXIT_RAISED, None, ()),
]
TRANSITIONS = {
    (phase, event): Transition(following or phase, effects)
    for phases, event, following, effects in _ROWS
    for phase in phases
}


def transition(phase: LoopPhase, event: LoopEvent) -> Transition:
    """Returns what ``event`` does in ``phase``."""
    if (phase, event) in TRANSITIONS:
        return TRANSITIONS[phase, event]
    note_missing_row(phase, event)
    return Transition(phase)
