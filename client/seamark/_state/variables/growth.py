"""Names variables that grow until they exhaust the memory.

A restart frees leaked memory, but a resume would restore it. Only snapshots measure the variables, so other steps do no
work for this.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from seamark._base.free_memory import free_bytes
from seamark._base.job_settings import LEAVE_OUT
from seamark._base.shell import shell_word
from seamark._worker.connection.notices import tell_user

LEAST_BYTES = 32 << 20
"""The size below which no variable is named."""
LEAST_INCREASES = 3
HORIZON = 24 * 3600.0
"""A variable that nothing shortens is named if it would fill the memory within this many seconds."""
LARGEST_SHARE = 0.25
"""Any other growing variable is named if its size is this share of the free memory, as snapshots have copies of it."""

_REMOVING = frozenset({"clear", "discard", "pop", "popitem", "popleft", "remove"})


class Trend(NamedTuple):
    """The sizes of a variable in bytes since it last shrank, and the times of these measurements."""

    first_size: int
    first_at: float
    size: int
    at: float
    increases: int = 0

    def after(self, size: int, at: float) -> Trend:
        """Returns the trend after a further measurement."""
        if size < self.size:
            return Trend(size, at, size, at)
        return self._replace(size=size, at=at, increases=self.increases + 1) if size > self.size else self

    def seconds_until_full(self, free: int) -> float:
        """Returns the time in which the variable would take ``free`` more bytes."""
        return free * (self.at - self.first_at) / (self.size - self.first_size)


class Growth:
    """Follows the sizes of this process's variables from one snapshot to the next.

    Attributes:
        named: the variables that were found to grow without bound, also by an earlier process.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, free: Callable[[], int] = free_bytes) -> None:
        self._clock, self._free = clock, free
        self._trends: dict[str, Trend] = {}
        self._told: set[str] = set()
        self.named: set[str] = set()

    def measure(self, name: str, size: int, is_unbounded: Callable[[], bool]) -> None:
        """Notes the bytes of a variable's tensors and arrays. ``is_unbounded`` returns whether no code shortens it."""
        now, before = self._clock(), self._trends.get(name)
        trend = self._trends[name] = before.after(size, now) if before else Trend(size, now, size, now)
        if trend is before or trend.increases < LEAST_INCREASES or size < LEAST_BYTES or name in self._told:
            return
        seconds = trend.seconds_until_full(free := self._free())
        if seconds > HORIZON:
            return
        if is_unbounded():
            self.named.add(name)
        elif size < LARGEST_SHARE * free:
            return
        self._told.add(name)
        # The text has no figures, so that it is printed once for all ranks and restarts.
        tell_user(
            f"{name} keeps growing, and at this rate it fills the host's memory within a day. A resume restores it, "
            "so a restart won't free that memory. Clear it in the script, or keep it out of snapshots with "
            f"{LEAVE_OUT}={shell_word(name)}"
        )


GROWTH = Growth()


def is_never_shortened(thing: Any, name: object, files: Iterable[str]) -> bool:
    """Whether the variable or attribute ``name`` is a list or a tensor, and the code in ``files`` only extends it."""
    if not (type(thing) in (list, deque) or isinstance(thing, torch.Tensor | np.ndarray)):
        return False
    if type(thing) is deque and thing.maxlen is not None:
        return False
    found = [_changes_in(file) for file in files]
    return any(name in extended for extended, _ in found) and not any(name in shortened for _, shortened in found)


@functools.lru_cache(maxsize=32)
def _changes_in(file: str) -> tuple[set[str | None], set[str | None]]:
    """Returns the variables and attributes that a file's code extends, and those that it may shorten or limit."""
    extended, shortened = set[str | None](), set[str | None]()
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            extended.add(_extended(node))
            shortened.update(_shortened(node))
    return extended - {None}, shortened


def _extended(node: ast.AST) -> str | None:
    match node:
        case ast.Call(func=ast.Attribute(attr="append" | "appendleft" | "extend" | "insert", value=target)):
            return _name(target)
        case ast.AugAssign(target=target):
            return _name(target)
        case ast.Assign(targets=[target], value=value) if _name(target) in map(_name, ast.walk(value)):
            is_cut = any(isinstance(inner, ast.Slice) for inner in ast.walk(value))
            return None if is_cut else _name(target)
    return None


def _shortened(node: ast.AST) -> Iterator[str | None]:
    match node:
        case ast.Attribute(attr=method, value=target) if method in _REMOVING:
            yield _name(target)
        case ast.Subscript(value=target, ctx=ast.Store() | ast.Del()):
            yield _name(target)
        case ast.If(test=test) | ast.While(test=test) if measured := set(_measured(test)):
            yield from measured & set(map(_extended, ast.walk(node)))
    # An assignment that may run again starts the container anew. In a function, a local variable is new in any case.
    if isinstance(node, ast.For | ast.While):
        yield from map(_name, _replaced(node))
    elif isinstance(node, ast.FunctionDef) and node.name != "__init__":
        shared = {
            name for inner in ast.walk(node) if isinstance(inner, ast.Global | ast.Nonlocal) for name in inner.names
        }
        yield from (
            _name(target) for target in _replaced(node) if not isinstance(target, ast.Name) or target.id in shared
        )


def _measured(test: ast.expr) -> Iterator[str | None]:
    calls = (node for node in ast.walk(test) if isinstance(node, ast.Call) and _name(node.func) == "len")
    return (_name(argument) for call in calls for argument in call.args)


def _replaced(block: ast.AST) -> Iterator[ast.AST]:
    """Yields the targets of the assignments in ``block`` that don't extend their target."""
    for node in ast.walk(block):
        if isinstance(node, ast.Assign | ast.AnnAssign) and not _extended(node):
            yield from (inner for inner in ast.walk(node) if isinstance(getattr(inner, "ctx", None), ast.Store))


def _name(node: ast.AST) -> str | None:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else None
