"""Parses the value of ``seamark run --skip-steps``."""

from __future__ import annotations

import re

RANGE = re.compile(r"\s*(\d{1,18}):(\d{1,18})\s*")


def parse_step_ranges(text: str) -> list[range]:
    """Returns the ranges in a text such as ``20:25,40:41``. As in a slice, each ends before its second number.

    Raises:
        ValueError: the text is invalid. The message is worded to follow it.
    """
    found = [RANGE.fullmatch(part) for part in text.split(",")] if text else []
    ranges = [range(int(each[1]), int(each[2])) for each in found if each]
    if len(ranges) < len(found) or not all(ranges):
        raise ValueError("is not a range of steps: write A:B with A below B. 20:25 stands for the steps 20 to 24")
    return ranges


def first_step_from(ranges: list[range], step: int, default: int) -> int:
    """Returns the first step in ``ranges`` that is ``step`` or later, or ``default`` if there is none."""
    return min((max(each.start, step) for each in ranges if each.stop > step), default=default)
