"""The phases of a run in one process, and the transitions between them. This module is pure.

A restarted script *replays* its code until it reaches the saved step. The policy for files depends on the phase.
"""

from __future__ import annotations

from enum import Enum, auto

from seamark._base.transitions import note_missing_row


class RunPhase(Enum):
    """What the script is executing."""

    FIRST_SETUP = auto()
    """The code before the first training loop, with no earlier attempt to continue."""
    TRAINING = auto()
    """The steps of a training loop, from its start or from the restored step."""
    AFTER_LOOP = auto()
    """The code after a training loop."""
    REPEATED_SETUP = auto()
    """The code before the first training loop, in a replay."""
    SEEKING = auto()
    """A training loop in a replay, before its state is loaded."""
    REPEATED_TOP = auto()
    """Code before the saved position that runs again, such as the top of an epoch. It keeps the files that it wrote."""
    REPEATED_STEPS = auto()
    """The last steps of a training loop that had ended before the failure."""
    REPEATED_AFTER_LOOP = auto()
    """The code after such a loop."""
    UNRECORDED_RERUN = auto()
    """As `REPEATED_TOP`, on a host that has a state but no record of the earlier attempts, and so does not replay."""


class RunEvent(Enum):
    """What an adapter, or the lifecycle of its loop, reports to the run."""

    LOOP_BEGUN = auto()
    LOOP_ENDED = auto()
    FIRST_LOOP_DROPPED = auto()
    """A loop has ended before the run recorded any, so the script is still in its setup."""
    CODE_RERUNS = auto()
    EARLIER_LOOP_RESTORED = auto()
    REPLAY_ENDED = auto()
    """The latest loop has its state, the run starts over without one, or the ranks of this launcher have resumed."""


REPEATED_CODE = (RunPhase.REPEATED_SETUP, RunPhase.REPEATED_AFTER_LOOP)
REPEATED_LOOP = (RunPhase.SEEKING, RunPhase.REPEATED_TOP, RunPhase.REPEATED_STEPS)
REPLAY = (*REPEATED_CODE, *REPEATED_LOOP)
NEW_LOOP = (RunPhase.TRAINING, RunPhase.UNRECORDED_RERUN)
NO_REPLAY = (RunPhase.FIRST_SETUP, *NEW_LOOP, RunPhase.AFTER_LOOP)
IN_LOOP = (*NEW_LOOP, *REPEATED_LOOP)
AFTER_ANY_LOOP = (RunPhase.AFTER_LOOP, RunPhase.REPEATED_AFTER_LOOP)
RERUN = (RunPhase.REPEATED_TOP, RunPhase.UNRECORDED_RERUN)

_ROWS: list[tuple[tuple[RunPhase, ...], RunEvent, RunPhase]] = [
    # A loop may begin or end in any phase, because a trainer can run inside another training.
    (NO_REPLAY, RunEvent.LOOP_BEGUN, RunPhase.TRAINING),
    (NO_REPLAY, RunEvent.LOOP_ENDED, RunPhase.AFTER_LOOP),
    (NO_REPLAY, RunEvent.FIRST_LOOP_DROPPED, RunPhase.FIRST_SETUP),
    (REPLAY, RunEvent.LOOP_BEGUN, RunPhase.SEEKING),
    (REPLAY, RunEvent.LOOP_ENDED, RunPhase.REPEATED_AFTER_LOOP),
    (REPLAY, RunEvent.FIRST_LOOP_DROPPED, RunPhase.REPEATED_SETUP),
    ((RunPhase.SEEKING, RunPhase.REPEATED_TOP), RunEvent.CODE_RERUNS, RunPhase.REPEATED_TOP),
    ((RunPhase.SEEKING, RunPhase.REPEATED_TOP), RunEvent.EARLIER_LOOP_RESTORED, RunPhase.REPEATED_STEPS),
    (NEW_LOOP, RunEvent.CODE_RERUNS, RunPhase.UNRECORDED_RERUN),
    (NEW_LOOP, RunEvent.EARLIER_LOOP_RESTORED, RunPhase.TRAINING),
    ((RunPhase.REPEATED_SETUP,), RunEvent.REPLAY_ENDED, RunPhase.FIRST_SETUP),
    (IN_LOOP, RunEvent.REPLAY_ENDED, RunPhase.TRAINING),
    ((RunPhase.REPEATED_AFTER_LOOP,), RunEvent.REPLAY_ENDED, RunPhase.AFTER_LOOP),
]
TRANSITIONS = {(phase, event): following for phases, event, following in _ROWS for phase in phases}


class ScriptPosition:
    """Where this process is in its script. Only `advance` changes its phase and its stage.

    Attributes:
        stage: the number of the script's part, which the record stores: 0 is the setup, 1 the first training loop, 2
            the code after it, and so on.
        has_optimizer: whether the script has created an optimizer.
    """

    def __init__(self, phase: RunPhase) -> None:
        self.phase = phase
        self.stage = 0
        self.has_optimizer = False

    def advance(self, event: RunEvent, recorded_loops: int) -> None:
        """Applies ``event`` in a process that has added ``recorded_loops`` training loops to the run."""
        if (self.phase, event) not in TRANSITIONS:
            note_missing_row(self.phase, event)
            return
        self.phase = TRANSITIONS[self.phase, event]
        if event is RunEvent.LOOP_BEGUN:
            self.stage = stage_of_loop(self.stage // 2)
        elif event in (RunEvent.LOOP_ENDED, RunEvent.FIRST_LOOP_DROPPED):
            self.stage = 2 * recorded_loops


def stage_of_loop(number: int) -> int:
    """Returns the stage of the training loop with this zero-based number."""
    return 2 * number + 1


def is_loop(stage: int) -> bool:
    """Whether a stage is a training loop."""
    return stage % 2 == 1
