"""Reads and sets the script's variables: those of its running functions, and the global ones that its code uses."""

from __future__ import annotations

import contextlib
import ctypes
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

from seamark._base.user_code import is_training_file
from seamark._state.variables import liveness

Variables = dict[str, Any]

_offsets: dict[FrameType, int] = {}


@contextlib.contextmanager
def as_if_at(frame: FrameType, offset: int) -> Iterator[None]:
    """In this block, the live variables of ``frame`` are those after its instruction at ``offset``."""
    _offsets[frame] = offset
    try:
        yield
    finally:
        del _offsets[frame]


class Scopes:
    """Reads and assigns the script's variables by scope.

    A scope is named after its function, or ``module`` followed by the module's name.

    Args:
        has_loop: whether the script runs the loop. If a trainer does, the script's running functions only wait for
            it, and are left out.
    """

    def __init__(self, *, has_loop: bool = True) -> None:
        self._frames: Callable[[], Iterable[tuple[str, FrameType]]] = _frames if has_loop else tuple
        self._modules: dict[str, tuple[Variables, set[str]]] = {}
        """By scope: the global variables, and those of them that a function uses."""
        self._attributes: set[str] = set()

    def note_code(self, code: CodeType, variables: Variables) -> None:
        """Notes a function that may run, and its global variables."""
        # The main module's variables are those of the loop, so there an attribute must not be taken for one of them.
        is_main = variables.get("__name__") == "__main__"
        self.note_module(variables).update(liveness.globals_of(code) if is_main else liveness.names_in(code))
        self._attributes |= liveness.names_in(code)

    def note_module(self, variables: Variables) -> set[str]:
        """Notes a module whose variables the code may use as attributes. Returns those that functions use."""
        return self._modules.setdefault(_scope_of(variables), (variables, set()))[1]

    def note_running_code(self) -> None:
        """Registers the running functions, and the module globals that code may access as attributes."""
        for _, frame in self._frames():
            if _is_function(frame):
                self.note_code(frame.f_code, frame.f_globals)
            else:
                self._attributes |= liveness.names_in(frame.f_code)
        for scope, (variables, used) in self._modules.items():
            if scope != "module __main__":
                used |= self._attributes & variables.keys()

    def is_mentioned(self, name: str) -> bool:
        """Whether the code that was noted so far has a global variable or an attribute of this name."""
        return name in self._attributes

    def read(self, *, also_unused: bool = False) -> dict[str, Variables]:
        """By scope, the variables that may still be read, from the outermost function on."""
        found: dict[str, Variables] = {}
        for scope, frame in self._frames():
            live, variables = liveness.live_names(frame.f_code, _offsets.get(frame, frame.f_lasti)), frame.f_locals
            is_all = also_unused or liveness.EVERYTHING in live
            found[scope] = {name: value for name, value in dict(variables).items() if is_all or name in live}
            _release(frame, variables)
        for scope, (variables, used) in self._modules.items():
            found.setdefault(scope, {}).update({name: variables[name] for name in sorted(used & variables.keys())})
        return {
            scope: {name: value for name, value in variables.items() if not name.startswith(("__", "."))}
            for scope, variables in found.items()
        }

    def globals_of(self, scope: str) -> Variables:
        """Returns the globals of a module scope without inspecting frames. The result is empty for a function."""
        module = sys.modules.get(scope.removeprefix("module ")) if scope.startswith("module ") else None
        return self._modules[scope][0] if scope in self._modules else vars(module) if module else {}

    def source_of(self, scope: str) -> tuple[str, str | None]:
        """Returns the file of a scope, and the name of its function. That is None for a module."""
        frame = dict(self._frames()).get(scope)
        if frame and _is_function(frame):
            return frame.f_code.co_filename, frame.f_code.co_name
        return frame.f_code.co_filename if frame else str(self.globals_of(scope).get("__file__", "")), None

    def line_of(self, scope: str) -> int:
        """Returns the line at which a scope's code is running, or 0 if it is not."""
        return frame.f_lineno if (frame := dict(self._frames()).get(scope)) else 0

    def assign(self, scope: str, values: Mapping[str, Any]) -> None:
        """Assigns variables in ``scope``, skipping functions that are not running and locals that no longer exist."""
        frame = dict(self._frames()).get(scope)
        if frame is None or not _is_function(frame):
            (frame.f_globals if frame else self._modules.get(scope, ({},))[0]).update(values)
            return
        assign_locals(frame, values)


def locals_of(frame: FrameType) -> Variables:
    """Returns a copy of the variables of a running function."""
    variables = frame.f_locals
    found = dict(variables)
    _release(frame, variables)
    return found


def assign_locals(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Assigns variables of a running function, skipping those that it does not have."""
    code = frame.f_code
    variables = frame.f_locals
    for name in values.keys() & {*code.co_varnames, *code.co_cellvars, *code.co_freevars}:
        variables[name] = values[name]
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)
    _release(frame, variables)


def code_since(file: str, loop: range) -> list[tuple[CodeType, Variables, set[int]]]:
    """Returns the code, the variables and the passed lines of each running function, from the body of a loop on."""
    found: list[tuple[CodeType, Variables, set[int]]] = []
    for _, frame in _frames():
        code, variables = frame.f_code, frame.f_locals
        if found or (code.co_filename == file and frame.f_lineno in loop):
            first = code.co_firstlineno if found else loop.start + 1
            lines = set(range(first, frame.f_lineno)) - liveness.bypassed_lines(code, frame.f_lasti, first)
            found.append((code, {**frame.f_globals, **variables}, lines))
        _release(frame, variables)
    return found


def _frames() -> Iterator[tuple[str, FrameType]]:
    """Yields the scope name and frame of each of the script's stack frames, outermost first."""
    frames = []
    frame: FrameType | None = sys._getframe(1)
    main = vars(sys.modules["__main__"])
    while frame:
        if is_training_file(frame.f_code.co_filename):
            frames.append(frame)
        # What has started the script is no part of it.
        frame = None if frame.f_globals is main and frame.f_code.co_name == "<module>" else frame.f_back
    names: set[str] = set()
    for frame in reversed(frames):
        name = frame.f_code.co_qualname if _is_function(frame) else _scope_of(frame.f_globals)
        while name in names:
            name += "'"
        names.add(name)
        yield name, frame


def _scope_of(variables: Variables) -> str:
    return f"module {variables.get('__name__')}"


def _is_function(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


def _release(frame: FrameType, variables: Any) -> None:
    """Clears the copy of the locals that a frame caches up to Python 3.12, which would keep objects alive."""
    if _is_function(frame) and isinstance(variables, dict):
        variables.clear()
