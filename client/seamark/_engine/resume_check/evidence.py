"""A difference between two passes over a step, and the rule that says whether it proves a resume wrong.

Two things change a right run. *Noise*, as from nondeterministic kernels, changes last bits, which grow without bound
from the next update on. *Chance*, such as a simulator that begins new episodes, changes at once what a seed would
change. This module is pure.
"""

from __future__ import annotations

import enum
import math
from typing import NamedTuple


class Proof(enum.Enum):
    """The condition under which a difference proves a resume wrong."""

    NEVER = enum.auto()
    """The run has not shown itself deterministic, and noise can reach the value."""
    IF_DETERMINISTIC = enum.auto()
    """Noise can reach the value. This rank has met none, but another one may have."""
    UNLESS_CHANCE = enum.auto()
    """Noise can't reach the value, but chance can."""
    ALWAYS = enum.auto()


class Subject(enum.Enum):
    """What differs."""

    LOSS = enum.auto()
    GRADIENTS = enum.auto()
    LAST_BITS = enum.auto()
    """Those of a loss or of gradients before the first update. An edit may change no more."""
    UPDATE = enum.auto()
    """What a step has made of the same weights, or of their copies."""
    DRAW = enum.auto()
    """An RNG state, or the contents of a batch."""
    STATE = enum.auto()
    """Weights, an optimizer, a learning rate, or the indices of samples. An equivalent run has these in common."""


class Difference(NamedTuple):
    """A value that differs in a step.

    Attributes:
        text: a noun phrase that describes it.
        cause: a noun phrase for what explains it, if that is neither noise nor chance.
    """

    step: int
    text: str
    subject: Subject
    proof: Proof
    cause: str = ""


class Chance(NamedTuple):
    """A cause for which a right run goes on as with another seed, from ``step`` on. It is a noun phrase."""

    step: float = math.inf
    cause: str = ""


def is_proof(difference: Difference, noisy_at: float, chance: Chance) -> bool:
    """Returns whether a difference proves a resume wrong.

    Args:
        noisy_at: the first step in which any rank has met noise.
        chance: the first one on any rank. Collectives pass both on to all ranks.
    """
    match difference.proof:
        case Proof.NEVER:
            return False
        case Proof.IF_DETERMINISTIC:
            return difference.step <= noisy_at and difference.step < chance.step
        case Proof.UNLESS_CHANCE:
            return difference.step < chance.step
        case Proof.ALWAYS:
            return True
