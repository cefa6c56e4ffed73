"""The ladder: the ways to continue after a failure, and the rule that chooses one. This module is pure."""

from __future__ import annotations

from collections.abc import Collection
from enum import IntEnum
from typing import NamedTuple

LONGEST_REPLAY = 3_600.0
"""The seconds of training that a replay may repeat."""


class Rung(IntEnum):
    """A way to continue after a failure. A larger value is further down the ladder. The values are stored."""

    SNAPSHOT = 1
    """The newest snapshot or checkpoint."""
    ANCHOR = 2
    """The state from the start of the epoch."""
    REPLAY = 3
    """Step 0, with the run's files taken back."""
    OWN_RESUME = 4
    """Whatever the script does with its own checkpoints, as under torchrun."""
    STOP = 5
    """Exit code 3, with the state kept."""


FALLS_BACK = {
    Rung.ANCHOR: "falls back to the start of the epoch",
    Rung.REPLAY: "falls back to a replay",
    Rung.OWN_RESUME: "falls back to the script's own checkpoint",
}
"""The words with which the terminal announces each fall."""


class Obstacle(NamedTuple):
    """Something that no snapshot holds, and that is known before a failure.

    Attributes:
        cause: a noun phrase, such as "the thread that runs fill() in train.py".
        rung: the highest rung that can still be right.
        is_certain: whether the higher rungs are wrong. If they only may be, the obstacle never stops a job.
    """

    cause: str
    rung: Rung
    is_certain: bool

    @property
    def severity(self) -> tuple[Rung, bool]:
        """A key that orders obstacles by what a failure would cost."""
        return self.rung if self.is_certain else min(self.rung, Rung.REPLAY), self.is_certain


class Facts(NamedTuple):
    """All that decides how a run with a saved state continues.

    Attributes:
        failed: the rungs from which a resume of this run has differed.
        obstacles: those that any attempt of the run has found.
        has_anchor: whether there is a state from the start of an epoch.
        can_replay: whether this process has set the training up as the run's first attempt did.
        seconds: the training time that a replay would repeat.
        replayed_seconds: the training time that earlier replays have repeated.
        can_resume_itself: whether the script's setup has looked for a checkpoint that its training has written.
        differs_after_edit: whether the resume has differed, and the user has changed the script or its variables.
        accepts_difference: whether the job has ``--accept-difference``.
        avoided: the rungs from which a resume has ended in a repeated step. That may have had another cause.
        has_files: whether all hosts have the script's files that belong to the newest state.
    """

    failed: Collection[Rung] = ()
    obstacles: Collection[Obstacle] = ()
    has_anchor: bool = False
    can_replay: bool = True
    seconds: float = 0.0
    replayed_seconds: float = 0.0
    can_resume_itself: bool = False
    differs_after_edit: bool = False
    accepts_difference: bool = False
    avoided: Collection[Rung] = ()
    has_files: bool = True


def choose_rung(facts: Facts) -> Rung:
    """Returns the highest rung that is possible and can be right."""
    if facts.accepts_difference:
        return Rung.SNAPSHOT
    if facts.differs_after_edit:
        return Rung.STOP
    is_possible = {
        Rung.SNAPSHOT: facts.has_files,
        Rung.ANCHOR: facts.has_anchor,
        Rung.REPLAY: facts.can_replay and facts.seconds < LONGEST_REPLAY,
        Rung.OWN_RESUME: facts.can_resume_itself,
    }
    highest = max((each.rung for each in facts.obstacles if each.is_certain), default=Rung.SNAPSHOT)
    rungs = [rung for rung in is_possible if is_possible[rung] and rung >= highest and rung not in facts.failed]
    rungs = [rung for rung in rungs if rung not in facts.avoided] or rungs
    if len(rungs) > 1 and facts.replayed_seconds + facts.seconds >= LONGEST_REPLAY:
        # With replays alone, a run that is preempted often would never end.
        rungs = [rung for rung in rungs if rung is not Rung.REPLAY]
    suspected = max((each.rung for each in facts.obstacles), default=Rung.SNAPSHOT)
    safe = [rung for rung in rungs if min(suspected, Rung.REPLAY) <= rung <= Rung.REPLAY]
    return min(safe or rungs, default=Rung.STOP)


def why_not_snapshot(facts: Facts) -> str:
    """Returns the clause that says why a run does not resume from its newest state."""
    if not facts.has_files:
        return "a host lacks the files of its newest state"
    certain = [each for each in facts.obstacles if each.is_certain]
    if facts.failed and not certain:
        return "an earlier resume of this run has differed from its first pass"
    if facts.avoided and not certain:
        return "an earlier resume of this run has ended in a repeated step"
    return _lack(max(certain or facts.obstacles, key=lambda each: each.rung))


def why_no_replay(facts: Facts) -> str:
    """Returns the clause that says why a run that stops is not replayed."""
    if not facts.can_replay:
        return "the script has not begun this training as it did the first time"
    if facts.seconds >= LONGEST_REPLAY:
        return "it would repeat more than an hour of training"
    return "it would not be right either"


def cost_of(obstacle: Obstacle, seconds: float) -> str:
    """Returns the line that says what a failure would cost a run that has trained for ``seconds``."""
    last_resort = "needs the script's own resume"
    if obstacle.rung is Rung.ANCHOR:
        effect = "a failure would repeat the epoch"
    elif not obstacle.is_certain and seconds >= LONGEST_REPLAY:
        effect = f"if a resume differs, the job stops or {last_resort}"
    elif not obstacle.is_certain:
        effect = "a failure in the first hour of training would repeat the run from its start"
    elif obstacle.rung is Rung.REPLAY and seconds < LONGEST_REPLAY:
        effect = "a failure would repeat the run from its start, and after an hour of training may stop the job"
    else:
        effect = f"after a failure, the job stops or {last_resort}"
    return f"{_lack(obstacle)}, so {effect}"


def _lack(obstacle: Obstacle) -> str:
    return f"snapshots {'lack' if obstacle.is_certain else 'may lack'} {obstacle.cause}"
