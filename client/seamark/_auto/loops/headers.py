"""Evaluates the iterable expression of a ``for`` statement while its loop is fast-forwarded.

Fast-forwarding may need several tries, each with a new iterable, and the script's frame cannot be asked for these. So
the expression runs in a function that has the frame's globals and all its local variables, for ``eval`` and for
libraries that look into their caller's frame, such as ``pandas.DataFrame.query``.
"""

from __future__ import annotations

import ast
import copy
import dis
import functools
import inspect
from collections.abc import Callable
from types import CellType, CodeType, FrameType, FunctionType
from typing import Any

from seamark._base.user_code import codes_in

_NAME_FIELDS = {ast.Name: "id", ast.Attribute: "attr", ast.arg: "arg"}


def arguments_for(header: ast.expr, class_name: str) -> list[ast.expr]:
    """Returns the expressions that give `evaluate` its ``text`` and its ``closure``.

    Args:
        header: the iterable expression.
        class_name: the innermost class around it, if any, with which Python mangles private names.
    """
    header, prefix = copy.deepcopy(header), class_name.lstrip("_")
    for node in ast.walk(header):
        field = _NAME_FIELDS.get(type(node))
        if prefix and field and (name := getattr(node, field)).startswith("__") and not name.endswith("__"):
            setattr(node, field, f"_{prefix}{name}")
    text = ast.unparse(header)
    _, *nested = codes_in(compile(f"({text})", "<header>", "eval"))
    shared = {each.argval for code in nested for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"}
    if not shared:
        return [ast.Constant(text)]
    names = ast.Tuple([ast.Name(name, ast.Load()) for name in sorted(shared)], ast.Load())
    return [ast.Constant(text), ast.Lambda(ast.arguments([], [], None, [], [], None, []), names)]


@functools.cache
def end_of_header(code: CodeType, offset: int) -> int:
    """Returns the offset of the instruction after the header whose call of ``enter_loop`` is at ``offset``."""
    later = (each for each in dis.get_instructions(code) if each.offset > offset)
    next(each for each in later if each.argval == "resume_loop")
    # The result of resume_loop makes the frame jump over the header.
    return int(next(each for each in later if each.opcode in dis.hasjrel).argval)


def evaluate(frame: FrameType, text: str, closure: Callable[[], object] | None) -> Any:
    """Returns the value of the expression ``text`` with the current variables of ``frame``.

    Args:
        frame: the frame that runs the ``for`` statement.
        text: the source code of the expression.
        closure: a function with the cells of the variables that lambdas and generator expressions in ``text`` use.
            These run later, and must see what the frame assigns meanwhile.
    """
    cells: dict[str, CellType] = {}
    if closure is not None:
        cells = dict(zip(closure.__code__.co_freevars, closure.__closure__ or (), strict=True))
    found = frame.f_locals if frame.f_locals is not frame.f_globals else {}
    variables = {name: value for name, value in found.items() if name.isidentifier() and name not in cells}
    if frame.f_code.co_flags & inspect.CO_OPTIMIZED and isinstance(found, dict):
        # Up to Python 3.12, the frame caches this copy of its variables, which would keep them alive.
        found.clear()
    # Naming the cells makes each of them a variable of the inner function.
    source = f"lambda {', '.join(cells)}: lambda {', '.join(variables)}: ({text}) if 1 else [{', '.join(cells)}]"
    module = compile("\n" * (frame.f_lineno - 1) + source, frame.f_code.co_filename, "eval", dont_inherit=True)
    code: CodeType = list(codes_in(module))[2]
    function = FunctionType(code, frame.f_globals, closure=tuple(cells[name] for name in code.co_freevars))
    return function(*variables.values())


def is_at_break_or_return(frame: FrameType) -> bool:
    """Returns whether a frame that drops a loop's iterator does so on purpose, and not because of an exception."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")
