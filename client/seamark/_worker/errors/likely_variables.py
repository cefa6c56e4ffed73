"""Finds the variables to which the frames of an exception refer. It reads only bytecode, and runs no code of theirs."""

from __future__ import annotations

import dis
import re
from collections.abc import Iterable, Iterator, Sequence
from types import FrameType, TracebackType
from typing import NamedTuple

from seamark._base.user_code import is_training_file, package_of
from seamark._failures.exceptions import causes

MOST_VARIABLES = 4
"""More matches than these say nothing about the cause."""
LONGEST_NAME = 200
_NO_CAUSES = ("torch", "seamark", "seamarkd", "seamark_keeper")
"""The packages whose frames are in most tracebacks, and have names that would match by chance."""
_ITEM = re.compile(r"\[.*?\]")
_VARIABLE_OPERATIONS = ("NAME", "GLOBAL", "FAST", "DEREF")


class Mentions(NamedTuple):
    """The identifiers in a piece of code.

    Attributes:
        variables: the names that may be variables of the script.
        attributes: the names after a dot, and a library's variables.
        numbers: those ``variables`` whose value is a plain number.
    """

    variables: frozenset[str]
    attributes: frozenset[str]
    numbers: frozenset[str]

    def has_end_of(self, name: str) -> bool:
        """Whether the code refers to the variable ``name``, or to the last attribute of that path."""
        *owners, last = _ITEM.sub("", name).split(".")
        return last in self.variables or (bool(owners) and last in self.attributes)

    def has_owner_of(self, name: str) -> bool:
        """Whether the code refers to an object that holds the attribute ``name``."""
        return not (self.variables | self.attributes).isdisjoint(_ITEM.sub("", name).split(".")[:-1])


def likely_variables(error: BaseException, restored: Sequence[str], suspects: Sequence[str]) -> list[str]:
    """Returns the names from ``restored`` and from ``suspects`` that are nearest to where ``error`` was raised.

    An object that is restored only in part fails where it uses the rest, so the nearest names of both kinds count.
    """
    places = [place for cause in causes(error) for place in _places(cause.__traceback__)]
    found = dict.fromkeys([*_nearest(places, restored), *_nearest(places, suspects)])
    # The setting that takes these names separates them by commas.
    return list(dict.fromkeys(name.partition("[")[0] if "," in name else name for name in found))


def _nearest(places: Sequence[Mentions], names: Sequence[str]) -> list[str]:
    names = [name for name in names if len(name) <= LONGEST_NAME]
    matches = [
        *([name for name in names if place.has_end_of(name) and name not in place.numbers] for place in places),
        *([name for name in names if place.has_owner_of(name)] for place in places),
        # Most lines refer to a counter such as the step, which is seldom the cause.
        *([name for name in names if place.has_end_of(name)] for place in places[:1]),
    ]
    for found in matches:
        if len(found) > MOST_VARIABLES:
            # Many items of one container stand for the container.
            found = list(dict.fromkeys(name.partition("[")[0] for name in found))
        if 0 < len(found) <= MOST_VARIABLES:
            return found
    return []


def _places(frames: TracebackType | None) -> Iterator[Mentions]:
    """Yields the failing line of each frame that counts, innermost first, each followed by its whole function."""
    entries = []
    while frames is not None:
        entries.append(frames)
        frames = frames.tb_next
    for entry in reversed(entries):
        code = entry.tb_frame.f_code
        package = str(entry.tb_frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _NO_CAUSES and (is_training_file(code.co_filename) or package_of(code.co_filename)):
            instructions = list(dis.get_instructions(code))
            yield _mentions(entry.tb_frame, _on_failing_lines(entry, instructions))
            if code.co_name != "<module>":
                yield _mentions(entry.tb_frame, instructions)


def _on_failing_lines(entry: TracebackType, instructions: Sequence[dis.Instruction]) -> list[dis.Instruction]:
    """Returns the instructions on the lines of the failing expression, such as a call with all its arguments."""
    positions = {one.offset: one.positions for one in instructions if one.positions}
    first = entry.tb_lineno or 0
    last = positions[entry.tb_lasti].end_lineno if entry.tb_lasti in positions else None
    lines = range(first, (last or first) + 1)
    return [one for one in instructions if one.positions and one.positions.lineno in lines]


def _mentions(frame: FrameType, instructions: Iterable[dis.Instruction]) -> Mentions:
    variables, attributes = set[str](), set[str]()
    is_of_script = is_training_file(frame.f_code.co_filename)
    for instruction in instructions:
        # One instruction may load two variables.
        values = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        is_variable = is_of_script and any(word in instruction.opname for word in _VARIABLE_OPERATIONS)
        if "LOAD" in instruction.opname or instruction.opname == "STORE_ATTR":
            (variables if is_variable else attributes).update(value for value in values if isinstance(value, str))
    scope = {**frame.f_globals, **frame.f_locals}
    numbers = frozenset(name for name in variables if type(scope.get(name)) in (int, float))
    return Mentions(frozenset(variables), frozenset(attributes), numbers)
