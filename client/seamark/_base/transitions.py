"""What a state machine does with an event for which its table has no row."""

from __future__ import annotations

import os
from enum import Enum

from seamark._base.environment import STRICT_TRANSITIONS


class InvalidTransition(BaseException):
    """Raised in tests for an event without a row. It is no ``Exception``, so that no hook contains it."""


def note_missing_row(phase: Enum, event: Enum) -> None:
    """Raises `InvalidTransition` in Seamark's tests. In a user's job, such an event changes nothing."""
    if STRICT_TRANSITIONS in os.environ:
        raise InvalidTransition(f"no transition from {phase} for {event}")
