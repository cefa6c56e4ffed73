"""Reads the script's loop, to name what a fault takes from it although it is in no object of ``build``."""

from __future__ import annotations

import ast
import contextlib
import linecache
import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch

CHANGING_METHODS = frozenset({"append", "appendleft", "extend", "add", "update", "pop", "popleft", "setdefault"})
CONTAINERS = (list, dict, set, deque)
CHANGED_BY_USE = (Iterator, torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


class Loop:
    """The ``for`` statement that asks for the steps. Without its source, it is taken for a loop that may do anything.

    Args:
        source: the text of the script's file.
        line: a line of the statement's head.
    """

    def __init__(self, source: str, line: int) -> None:
        self._loop: ast.For | None = None
        self._before: list[ast.AST] = []
        """What the same function has before the loop."""
        with contextlib.suppress(SyntaxError, ValueError):  # the file was edited while the job ran
            # The walk goes from the outside in, so the innermost function comes last.
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.FunctionDef) and node.lineno <= line <= (node.end_lineno or 0):
                    self._before = [one for one in ast.walk(node) if getattr(one, "lineno", line) < line]
                if isinstance(node, ast.For) and node.lineno <= line <= (node.iter.end_lineno or 0):
                    self._loop = node

    @classmethod
    def at(cls, file: str, line: int) -> Loop:
        """The loop in a file."""
        return cls("".join(linecache.getlines(file)), line)

    @property
    def has_code_after_commit(self) -> bool:
        """Whether a step may do something after its commit."""
        return self._loop is None or not _ends_with_commit(self._loop.body)

    @property
    def setup_asks_for_step(self) -> bool:
        """Whether the code before the loop depends on the step, as in ``if live.step == 0``."""
        tests = (node for branch in self._before if isinstance(branch, ast.If) for node in ast.walk(branch.test))
        return any(isinstance(node, ast.Attribute) and node.attr == "step" for node in tests)

    def carried(self, variables: Mapping[str, Any], is_restored: Callable[[object], bool]) -> list[str]:
        """The variables through which a step gets something from the steps before.

        Args:
            variables: those of the function, as the loop begins.
            is_restored: whether Seamark restores an object.
        """
        read_first: dict[str, bool] = {}
        assigned, filled = set(), set()
        for node in _in_order(self._loop) if self._loop else ():
            if isinstance(node, ast.Name | ast.Attribute):
                read_first.setdefault(ast.unparse(node), isinstance(node.ctx, ast.Load))
                if isinstance(node.ctx, ast.Store):
                    assigned.add(ast.unparse(node))
            if isinstance(node, ast.Attribute) and node.attr in CHANGING_METHODS:
                filled.add(_without_index(node.value))
            if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
                filled.add(_without_index(node.value))
        found = []
        for name in (name for name, is_read in read_first.items() if is_read):
            path = _objects_along(name, variables)
            if not path or any(map(is_restored, path)) or not read_first[name.partition(".")[0]]:
                continue
            is_filled = name in filled and isinstance(path[-1], (*CONTAINERS, torch.Tensor, np.ndarray))
            # A file is an iterator too, but one that the loop writes to carries nothing.
            is_used_up = isinstance(path[-1], CHANGED_BY_USE) and not hasattr(path[-1], "write")
            if name in assigned or is_filled or is_used_up:
                found.append(name)
        return found


def _ends_with_commit(body: list[ast.stmt]) -> bool:
    last = body[-1]
    if isinstance(last, ast.If):
        return all(_ends_with_commit(branch) for branch in (last.body, last.orelse) if branch) and not any(
            _is_commit(node) for statement in body[:-1] for node in ast.walk(statement)
        )
    return isinstance(last, ast.Expr) and _is_commit(last.value)


def _is_commit(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "commit"


def _in_order(loop: ast.For) -> Iterator[ast.AST]:
    """The nodes of a step, in the order in which Python comes to them."""

    def walk(node: ast.AST) -> Iterator[ast.AST]:
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.AugAssign):
            children.insert(0, ast.parse(ast.unparse(node.target), mode="eval").body)
        elif isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr):
            children.reverse()
        elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
            children.sort(key=lambda child: not isinstance(child, ast.comprehension))
        for child in children:
            yield from walk(child)
        yield node

    for part in (loop.target, *loop.body):
        yield from walk(part)


def _without_index(node: ast.expr) -> str:
    return ast.unparse(node).partition("[")[0]


def _objects_along(name: str, variables: Mapping[str, Any]) -> list[object]:
    """The objects of a name such as ``self.best``; empty if there is none. No code of the script runs."""
    path: list[object] = []
    for part in name.split("."):
        if part not in variables:
            return []
        path.append(variables[part])
        variables = getattr(path[-1], "__dict__", {})
    return path
