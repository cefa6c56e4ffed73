"""Messages about wrong names and numbers in settings, the same wherever a user writes them.

Only the standard library is imported, and Python 3.8 is enough: ``scripts/cluster-up.sh`` uses this, too.
"""

from __future__ import annotations

import difflib
import reprlib
from collections.abc import Iterable


def suggest(name: str, valid: Iterable[str]) -> str:
    """``did you mean X?`` if a valid name is similar, else the list of all valid names."""
    names = list(valid)
    similar = difflib.get_close_matches(name, names, n=1)
    return f"did you mean {similar[0]}?" if similar else f"there are {', '.join(names)}"


def range_problem(value: object, noun: str, least: float, most: float, *, whole: bool = False) -> str:
    """Why a value is not a number in this range; empty if it is. ``noun`` says what it counts: ``a number of
    seconds``."""
    is_number = isinstance(value, int if whole else (int, float)) and not isinstance(value, bool)
    # NaN is in no range.
    if is_number and least <= value <= most:  # type: ignore[operator]
        return ""
    return f"must be {noun} from {least:.15g} to {most:.15g}, not {shown(value)}"


def shown(value: object) -> str:
    """A value for a message, shortened if it is long."""
    if isinstance(value, int) and value.bit_length() > 64:
        return f"a number of {value.bit_length()} bits"
    return reprlib.repr(value)
