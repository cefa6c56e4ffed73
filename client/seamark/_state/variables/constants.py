"""Finds the variables that the code around a running loop sets from constants and settings alone.

That code runs again on resume, and gives such a variable its earlier value, unless the user has edited the script or
its configuration. The new value then stays.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from typing import Any

import torch

from seamark._state.variables.kinds import SCALARS

PLAIN_CALLS = frozenset(
    {"abs", "bool", "float", "format", "get", "getenv", "int", "join", "len", "max", "min", "Path", "round", "str"}
)
"""The functions and methods whose results depend only on their arguments, or on the environment."""
SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda, ast.comprehension)


def constants_at(file: str, line: int, variables: Mapping[str, Any]) -> set[str]:
    """Returns the names of the constants among the ``variables`` of the function or module that is at ``line``.

    A constant has an immutable value, and is bound only once: as a parameter, or by an earlier statement that is
    certain to have run. That statement may not use a result of the weights, such as a loss.
    """
    parameters, assignments = _bound_once(file, line)
    constants = set(parameters)
    for names, value in assignments:
        nodes = list(ast.walk(value))
        called = {_name_of(node.func) for node in nodes if isinstance(node, ast.Call)}
        used = {node.id for node in nodes if isinstance(node, ast.Name)} - constants
        if called <= PLAIN_CALLS and not any(isinstance(variables.get(name), float | torch.Tensor) for name in used):
            constants.update(names)
    return {name for name in constants & variables.keys() if _is_immutable(variables[name])}


@functools.lru_cache(maxsize=64)
def _bound_once(file: str, line: int) -> tuple[list[str], list[tuple[list[str], ast.expr]]]:
    """Returns the parameters and the assignments before ``line`` whose names their scope binds nowhere else."""
    scope: Any = ast.Module([], [])
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        scope = ast.parse("".join(linecache.getlines(file)))
    block, before = scope.body, list[ast.stmt]()
    while statement := next((each for each in block if each.lineno <= line <= each.end_lineno), None):
        before += block[: block.index(statement)]
        if isinstance(statement, ast.FunctionDef):
            scope, before = statement, []
        blocks = (getattr(statement, name, None) for name in ("body", "orelse", "finalbody"))
        block = next((each for each in blocks if each and each[0].lineno <= line <= each[-1].end_lineno), [])
    arguments = ast.walk(scope.args) if isinstance(scope, ast.FunctionDef) else ()
    parameters = [node.arg for node in arguments if isinstance(node, ast.arg)]
    shared = (name for node in ast.walk(scope) if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names)
    counts = Counter([*parameters, *shared, *(name for each in scope.body for name in _names_bound_by(each))])
    assignments = [
        ([name for name in _names_bound_by(each) if counts[name] == 1], each.value)
        for each in before
        if isinstance(each, ast.Assign | ast.AnnAssign) and each.value
    ]
    return [name for name in parameters if counts[name] == 1], assignments


def _names_bound_by(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
        yield node.id
    for child in () if isinstance(node, SCOPES) else ast.iter_child_nodes(node):
        yield from _names_bound_by(child)


def _name_of(function: ast.expr) -> str:
    return getattr(function, "id", "") or getattr(function, "attr", "")


def _is_immutable(value: Any) -> bool:
    if type(value) is tuple:
        return all(map(_is_immutable, value))
    return type(value) in SCALARS or isinstance(value, PurePath)
