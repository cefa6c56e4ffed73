"""Collects the names that a script uses between its imports, to tell whether it could notice an early monkey-patch.

Many packages replace a function of another one when they are imported, as Lightning does with ``torch.compile``. A
standby process does so before the script starts. That matters only if the script uses the name before the import.
"""

from __future__ import annotations

import atexit
import contextlib
import dis
import functools
import sys
from collections.abc import Collection, Iterable
from types import CodeType, FrameType
from typing import NamedTuple

from ..shared import source_files
from .import_log import is_standard

EVERYTHING = "*"
"""The wildcard that marks every name as used, once the recording of names has stopped."""
INDIRECT = "."
"""Prefix of the names in the standard library and in Seamark. That code reaches a package only through its objects."""
TOOL = 5
"""The id in ``sys.monitoring`` for optimizers. Debuggers, profilers and the client use the others."""
MOST_FUNCTIONS = 5000


def is_used(name: str, used: Collection[str], *, is_global_of_package: bool = False) -> bool:
    """Whether code that has used the names `used` may have read or set the attribute `name` of a module or class."""
    # Python calls special methods without their names.
    if name.startswith("__") or name in used or EVERYTHING in used:
        return True
    return not is_global_of_package and INDIRECT + name in used


class UsedNames:
    """Watches which functions run outside of imports. Each costs one call, when it first starts."""

    def __init__(self) -> None:
        self._started: list[tuple[CodeType, object]] = []
        """The code that has started, with the name of its module."""
        self._count = 0
        self._taken: set[str] = set()
        self._is_on = False
        with contextlib.suppress(ValueError):  # another tool has the id
            sys.monitoring.use_tool_id(TOOL, "seamark")
            sys.monitoring.register_callback(TOOL, sys.monitoring.events.PY_START, self._note_start)
            self._is_on = True
        # Destructors may run when the globals of this module are gone.
        atexit.register(self.stop)
        self.resume()

    def resume(self) -> None:
        if self._is_on:
            sys.monitoring.set_events(TOOL, sys.monitoring.events.PY_START)

    def pause(self) -> None:
        if self._is_on:
            sys.monitoring.set_events(TOOL, sys.monitoring.events.NO_EVENTS)

    def stop(self) -> None:
        if self._is_on:
            self._is_on = False
            with contextlib.suppress(ValueError):  # another thread has just done this
                sys.monitoring.set_events(TOOL, sys.monitoring.events.NO_EVENTS)
                sys.monitoring.free_tool_id(TOOL)

    def take(self, script_globals: Iterable[str]) -> list[str]:
        """Return the names that have been used since the last call.

        Args:
            script_globals: the globals of the user's modules, where ``import *`` puts names that no code mentions.
        """
        found = set(script_globals) if self._is_on else {EVERYTHING}
        unfinished = _unfinished_modules()
        started, self._started = self._started, []
        for code, module in started:
            if code in unfinished:
                self._started.append((code, module))
                names = _names_before(code, unfinished[code])
            else:
                names = [code.co_name, *code.co_names, *code.co_consts]
            is_indirect = is_standard(str(module)) or str(module).partition(".")[0] in source_files.SEAMARK
            prefix = INDIRECT if is_indirect else ""
            # A string may be an argument of getattr, or a dotted path as in mock.patch.
            words = (name.rpartition(".")[2] for name in names if isinstance(name, str))
            found.update(prefix + word for word in words if word.isidentifier())
        found -= self._taken
        self._taken |= found
        return list(found)

    def _note_start(self, code: CodeType, _offset: int) -> object:
        self._started.append((code, sys._getframe(1).f_globals.get("__name__")))
        self._count += 1
        # Dynamo would try to compile this function. The first optimizer runs its code too, so no step is watched.
        if self._count > MOST_FUNCTIONS or "/torch/_dynamo/" in code.co_filename:
            self.stop()
        return sys.monitoring.DISABLE


def _unfinished_modules() -> dict[CodeType, int]:
    """Return the code of each module that this thread is running, with the offset of its current instruction."""
    found = {}
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            found[frame.f_code] = frame.f_lasti
        frame = frame.f_back
    return found


def _names_before(code: CodeType, offset: int) -> list[object]:
    """Return the arguments of the instructions that a module may have run when it is at `offset`."""
    instructions = _instructions(code)
    # Lines give the order, because the compiler moves exception handlers to the end.
    last_line = max(each.line for each in instructions if each.offset <= offset)
    if any(each.target <= offset < each.offset for each in instructions):
        # A loop may have come back from any later line.
        return [each.argument for each in instructions]
    return [each.argument for each in instructions if each.line <= last_line]


class _Instruction(NamedTuple):
    line: int
    offset: int
    target: int
    """The start of the loop that this instruction repeats, or else its own offset."""
    argument: object


@functools.lru_cache(maxsize=16)
def _instructions(code: CodeType) -> list[_Instruction]:
    found = []
    for each in dis.get_instructions(code):
        line = each.positions.lineno if each.positions else None
        target = each.argval if each.opname == "JUMP_BACKWARD" else each.offset
        found.append(_Instruction(line or 0, each.offset, target, each.argval))
    return found
