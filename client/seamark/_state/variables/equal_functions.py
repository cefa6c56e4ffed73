"""Recognizes the functions and hooks that a loop has only set again, which are no change.

TRL does so when it turns gradient checkpointing off and on around each generation. Such a function may be a library's,
which a snapshot can't name, but the new process has an equal one from its setup.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from types import FunctionType, MethodType
from typing import Any

from torch.utils.hooks import RemovableHandle

from seamark._state.variables import functions, kinds
from seamark._state.variables.baseline import Contents

CALLABLES = (FunctionType, MethodType, functools.partial)
HOOKS = ("_forward_hooks", "_forward_pre_hooks")
"""The attributes of a module with the hooks that snapshots contain. Each registration has a new key."""
DEEPEST = 8


def are_equal(first: Any, now: Any, depth: int = DEEPEST) -> bool:
    """Whether two functions, methods or partials run the same code with the same values, now and later."""
    if type(first) is not type(now) or type(now) not in CALLABLES:
        return False
    if type(now) is MethodType:
        return first.__self__ is now.__self__ and _same(first.__func__, now.__func__, depth)
    if type(now) is functools.partial:
        return _same((first.func, first.args), (now.func, now.args), depth) and _same_items(
            first.keywords, now.keywords, depth
        )
    return (
        first.__code__ == now.__code__
        and first.__globals__.get("__name__") == now.__globals__.get("__name__")
        and _same(first.__defaults__, now.__defaults__, depth)
        and _same_items(first.__kwdefaults__ or {}, now.__kwdefaults__ or {}, depth)
        and _same_items(vars(first), vars(now), depth)
        and _same_closure(first, now, depth)
    )


def has_its_first_hooks(holder: Contents) -> bool:
    """Whether ``holder`` is a module's dict of hooks, and these equal its first ones, in the same order."""
    if holder.node.path[-1] not in HOOKS or holder.part != kinds.ITEMS:
        return False
    first, now = map(holder.first_value, holder.first), kinds.members(holder.node.get(), holder.part)
    return _same(tuple(first), tuple(now), DEEPEST)


def handles_in(thing: Any) -> Collection[RemovableHandle]:
    """Returns the handles of hooks if ``thing`` is one, or a list or tuple of nothing else."""
    items = thing if type(thing) in (list, tuple) else (thing,)
    return items if all(type(item) is RemovableHandle for item in items) else ()


def _same(first: Any, now: Any, depth: int) -> bool:
    if first is now:
        return True
    if type(first) is not type(now) or not depth:
        return False
    if type(now) in kinds.SCALARS:
        return bool(first == now)
    if type(now) is tuple:
        return len(first) == len(now) and all(_same(*pair, depth - 1) for pair in zip(first, now, strict=True))
    return are_equal(first, now, depth - 1)


def _same_items(first: dict[str, Any], now: dict[str, Any], depth: int) -> bool:
    return first.keys() == now.keys() and all(_same(first[key], now[key], depth) for key in now)


def _same_closure(first: FunctionType, now: FunctionType, depth: int) -> bool:
    cells = zip(now.__code__.co_freevars, first.__closure__ or (), now.__closure__ or (), strict=True)
    return all(
        old is new
        or (
            _same_items(kinds.contents(old, kinds.SLOTS), kinds.contents(new, kinds.SLOTS), depth)
            and functions.is_constant(now, name)
        )
        for name, old, new in cells
    )
