"""Finds the objects that running code names, such as the list in ``self.batches.append(batch)``.

It looks up the names in the bytecode, and follows the calls of the script's functions. It runs no code of the script.
"""

from __future__ import annotations

import dis
import functools
import inspect
import re
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from types import BuiltinMethodType, CodeType, FrameType, FunctionType, MethodType
from typing import Any

from seamark._base.user_code import is_users_function
from seamark._state.census import threads
from seamark._state.variables import kinds, liveness

MOST_FUNCTIONS = 200
"""The maximum number of functions whose code is read for one thread."""
_LOADS_VARIABLE = re.compile("LOAD_(FAST|DEREF|GLOBAL|NAME)")


@dataclass
class UsedObject:
    """An object that code names.

    Attributes:
        name: the first expression that leads to it.
        attributes: those that the code looks up on it.
    """

    thing: Any
    name: str
    attributes: set[str] = field(default_factory=set)


class Uses:
    """The objects that some frames of the script name. A simulator's insides don't count.

    Args:
        in_loops: whether only the loops count in which the frames are, and only the variables that they read again.

    Attributes:
        objects: by their ids.
    """

    def __init__(self, frames: Iterable[FrameType], *, in_loops: bool = False) -> None:
        self.objects: dict[int, UsedObject] = {}
        self._followed: set[tuple[CodeType, int]] = set()
        for frame in filter(threads.is_of_script, frames):
            lines = threads.loop_around(frame) if in_loops else None
            if lines is None or lines:
                self._read(frame.f_code, _variables_of(frame, only_live=in_loops), lines)

    def attributes_of(self, thing: object) -> set[str]:
        """Returns the attributes that the code looks up on ``thing``."""
        return used.attributes if (used := self.objects.get(id(thing))) else set()

    def _read(
        self, code: CodeType, variables: Mapping[str, Any], lines: Container[int] | None, owner: str = ""
    ) -> None:
        for line, (variable, *attributes) in _expressions_in(code):
            if lines is None or line in lines:
                name = owner if owner and variable == code.co_varnames[0] else variable
                self._look_up(variables.get(variable), name, attributes)

    def _look_up(self, thing: Any, name: str, attributes: list[str]) -> None:
        if type(thing) in kinds.SCALARS or kinds.is_environment(type(thing)):
            return
        if type(thing) is BuiltinMethodType:
            self._note(thing.__self__, name).attributes.add(thing.__name__)
        elif type(thing) is MethodType and type(thing.__func__) is FunctionType:
            owner = self._note(thing.__self__, name)
            owner.attributes.add(thing.__name__)
            self._follow(thing.__func__, owner)
        self._follow(thing)
        used = self._note(thing, name)
        if not attributes:
            return
        first, *others = attributes
        used.attributes.add(first)
        member = kinds.attributes_of(thing).get(first)
        if member is not None:
            self._look_up(member, f"{name}.{first}", others)
        else:
            self._follow(inspect.getattr_static(type(thing), first, None), used)

    def _note(self, thing: Any, name: str) -> UsedObject:
        return self.objects.setdefault(id(thing), UsedObject(thing, name))

    def _follow(self, function: Any, owner: UsedObject | None = None) -> None:
        """Reads the code of ``function`` if it is the script's. It may be a method of ``owner``."""
        if not is_users_function(function):
            return
        code = function.__code__
        if (code, id(owner)) in self._followed or len(self._followed) >= MOST_FUNCTIONS:
            return
        self._followed.add((code, id(owner)))
        variables = {name: function.__globals__.get(name) for name in liveness.globals_of(code)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            variables[name] = kinds.contents(cell, kinds.SLOTS).get("cell_contents")
        if owner and code.co_argcount:
            self._read(code, variables | {code.co_varnames[0]: owner.thing}, None, owner.name)
        else:
            self._read(code, variables, None)


def _variables_of(frame: FrameType, *, only_live: bool) -> dict[str, Any]:
    own = variables_in(frame)
    if only_live and liveness.EVERYTHING not in (live := liveness.live_names(frame.f_code, frame.f_lasti)):
        own = {name: value if name in live else None for name, value in own.items()}
    return frame.f_globals | own


def variables_in(frame: FrameType) -> dict[str, Any]:
    """Returns a copy of a frame's own variables."""
    variables = frame.f_locals
    found = dict(variables)
    # Up to Python 3.12, a function's frame caches this dict, which would keep objects alive.
    if frame.f_code.co_flags & inspect.CO_OPTIMIZED and isinstance(variables, dict):
        variables.clear()
    return found


@functools.cache
def _expressions_in(code: CodeType) -> list[tuple[int, list[str]]]:
    """Returns the line and the names of each variable that ``code`` reads, with the attributes that follow it."""
    found: list[tuple[int, list[str]]] = []
    is_open = False
    for each in dis.get_instructions(code):
        if each.opname == "LOAD_ATTR" and is_open:
            found[-1][1].append(each.argval)
        elif each.opname != "EXTENDED_ARG":
            is_open = bool(_LOADS_VARIABLE.search(each.opname))
            line = (each.positions and each.positions.lineno) or 0
            # Python 3.13 and later combine two instructions.
            names = each.argval if isinstance(each.argval, tuple) else [each.argval]
            found += [(line, [name]) for name in names] if is_open else []
    return found
