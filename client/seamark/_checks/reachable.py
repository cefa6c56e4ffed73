"""Finds the objects that a function of the script can use, such as a model in its closure."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

import torch

from seamark._worker.calls.call import Call

MOST_OBJECTS = 1_000
"""The number of objects after which the breadth-first search stops."""
MOST_ITEMS = 50
"""The maximum number of items inspected in a list or dict, counted from its start."""

_ENDS = (torch.nn.Module, torch.optim.Optimizer, torch.Tensor, ModuleType, type, Call)
_SCALARS = (bool, int, float, str, bytes, type(None))


def reachable(roots: Iterable[object]) -> list[Any]:
    """Returns ``roots`` and the objects reachable through closures, globals, arguments, items and attributes."""
    found = list(roots)
    seen = set(map(id, found))
    for thing in found:
        if len(found) >= MOST_OBJECTS:
            break
        for inner in _inside(thing):
            if type(inner) not in _SCALARS and id(inner) not in seen:
                seen.add(id(inner))
                found.append(inner)
    return found


def shared_with(function: object, objects: Iterable[Any]) -> set[int]:
    """Returns the ids of the models, parameters, optimizers and containers in ``objects`` that ``function`` reaches.

    The function refers to these objects, for example through its closure, rather than only returning them.
    """
    found = reachable([function])
    known = {id(part) for thing in found for part in (thing, *_parameters_of(thing))}
    kinds = torch.nn.Module | torch.optim.Optimizer | dict | list
    wanted = (thing for thing in objects if isinstance(thing, kinds))
    return known & {id(part) for thing in wanted for part in (thing, *_parameters_of(thing))}


def _parameters_of(thing: Any) -> Iterable[object]:
    return thing.parameters() if issubclass(type(thing), torch.nn.Module) else ()


def variables_of(frame: FrameType) -> dict[str, Any]:
    """The local variables of a running function, and the global ones that it uses."""
    own = frame.f_locals
    variables = {**_globals_of(frame.f_code, frame.f_globals), **own}
    # Up to Python 3.12, the frame keeps this copy, and so the objects would outlive their variables.
    if frame.f_code.co_flags & inspect.CO_OPTIMIZED and isinstance(own, dict):
        own.clear()
    return variables


def used_by(function: FunctionType) -> Iterator[object]:
    """The values of a function's global variables, closure and defaults."""
    yield from _globals_of(function.__code__, function.__globals__).values()
    yield from function.__defaults__ or ()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _globals_of(code: CodeType, variables: dict[str, Any]) -> dict[str, Any]:
    return {name: variables[name] for name in code.co_names if name in variables}


def _inside(thing: Any) -> Iterable[object]:
    # Not isinstance, which would run the code of lazy proxies.
    kind = type(thing)
    if issubclass(kind, _ENDS):
        return ()
    if kind is FunctionType:
        return used_by(thing)
    if kind is MethodType:
        return thing.__self__, thing.__func__
    if kind is functools.partial:
        return thing.func, *thing.args, *thing.keywords.values()
    if kind in (list, tuple, dict):
        return list(itertools.islice(thing.values() if kind is dict else thing, MOST_ITEMS))
    try:
        return list(object.__getattribute__(thing, "__dict__").values())
    except AttributeError:
        return ()
