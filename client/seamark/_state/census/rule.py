"""The rules of the census. This module is pure.

Steps are counted in this process, as by ``STEPS.ended``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from seamark._base.ladder import Obstacle, Rung

SETUP = -math.inf
"""The step of whatever the script had before its loop."""
LONGEST_DELAY = 300.0
"""The seconds for which snapshots are put off because of unfinished work, while the training goes on."""
LONGEST_WAIT, LONGEST_WAIT_AT_SIGTERM = 20.0, 5.0
"""The seconds for which a snapshot that is not put off blocks the training."""


class CensusFinding(NamedTuple):
    """Something that no snapshot holds.

    Attributes:
        cause, is_certain: as in `Obstacle`.
        since: the first step in which it is known to have existed, or `SETUP`.
    """

    cause: str
    since: float
    is_certain: bool = False


def obstacle_of(finding: CensusFinding, epoch_start: int | None) -> Obstacle:
    """Returns the obstacle for a finding. ``epoch_start`` is the epoch's first step, or None between two epochs.

    A resume from the anchor runs the whole epoch again, and so recreates what that epoch has made.
    """
    is_of_epoch = epoch_start is not None and finding.since >= epoch_start
    return Obstacle(finding.cause, Rung.ANCHOR if is_of_epoch else Rung.REPLAY, finding.is_certain)


class Intake(NamedTuple):
    """How the script takes items from a queue or a pipe.

    Attributes:
        first_step, last_step: when it took the first item and the latest one.
        is_old: whether the script had the queue before its loop.
        has_items: whether further items are waiting.
        sends: whether the code that takes the items also sends some.
    """

    first_step: int
    last_step: int
    is_old: bool
    has_items: bool
    sends: bool


def feeds_loop(intake: Intake, epoch_start: int | None) -> bool:
    """Returns whether a queue has a position that matters to later steps."""
    # The script has all answers to its requests, so nothing is on its way.
    if intake.sends and not intake.has_items:
        return False
    if intake.is_old:
        return True
    # An evaluation or an earlier epoch may have left its queue behind.
    is_in_use = epoch_start is not None and intake.last_step >= epoch_start
    return is_in_use and (intake.last_step > intake.first_step or intake.has_items)


class Traffic(NamedTuple):
    """What is on its way through a queue or a list that the loop uses, and from which no other thread takes.

    Attributes:
        has_filler: whether a thread of the script adds to it of its own accord.
        has_items: whether items are waiting.
        has_arrays: whether these contain tensors or arrays. Without items, the filler's variables count.
        is_awaited: whether the loop blocks for each item.
    """

    has_filler: bool
    has_items: bool
    has_arrays: bool
    is_awaited: bool


def is_feed(traffic: Traffic) -> bool:
    """Returns whether the loop trains on the items. A monitor sends numbers, and no loop waits for them."""
    return (traffic.has_filler or traffic.has_items) and (traffic.has_arrays or traffic.is_awaited)


class Unfinished(NamedTuple):
    """Work that the loop has given to a thread or a process.

    Attributes:
        age: the seconds since then.
        is_of_each_step: whether the step before has handed over the same kind of work.
    """

    age: float
    is_of_each_step: bool


def puts_off_snapshot(work: Sequence[Unfinished], delay: float, *, has_sigterm: bool) -> bool:
    """Returns whether to train on without a snapshot, after ``delay`` seconds of that.

    A resume does not repeat the work of earlier steps, so a snapshot is right only once that work is finished.
    """
    if has_sigterm or delay >= LONGEST_DELAY:
        return False
    # No later step would be free of work that each step hands over.
    return any(not each.is_of_each_step and each.age < LONGEST_DELAY for each in work)


def seconds_to_wait(work: Sequence[Unfinished], *, has_sigterm: bool) -> float:
    """Returns for how long a snapshot blocks. Work that is unfinished after that is a finding."""
    if all(each.age >= LONGEST_DELAY for each in work):
        return 0.0
    return LONGEST_WAIT_AT_SIGTERM if has_sigterm else LONGEST_WAIT
