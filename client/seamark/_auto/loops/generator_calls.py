"""Describes a generator that has not started as the call that has made it, which a new process can repeat."""

from __future__ import annotations

import functools
import gc
import inspect
from types import FunctionType
from typing import Any

from seamark._state.variables.functions import is_restorable


def call_of(generator: Any) -> functools.partial[Any] | None:
    """Returns the call of a generator function of the script, or None for a started generator or any other object."""
    if not inspect.isgenerator(generator) or inspect.getgeneratorstate(generator) != inspect.GEN_CREATED:
        return None
    code = generator.gi_code
    functions = (each for each in gc.get_referents(generator) if type(each) is FunctionType and each.__code__ is code)
    # A generator expression has no name, and the variables of a closure may have changed since the call.
    if (function := next(functions, None)) is None or code.co_name == "<genexpr>" or code.co_freevars:
        return None
    if not is_restorable(function) or "<locals>" in code.co_qualname:
        return None
    signature = inspect.signature(function, follow_wrapped=False)
    variables = inspect.getgeneratorlocals(generator)
    bound = signature.bind_partial()
    bound.arguments.update({name: variables[name] for name in signature.parameters})
    return functools.partial(function, *bound.args, **bound.kwargs)


def arguments_of(call: functools.partial[Any]) -> list[Any]:
    """Returns the positional and named arguments of a call."""
    return [*call.args, *call.keywords.values()]


def is_same_function(generator: Any, call: functools.partial[Any]) -> bool:
    """Whether ``generator`` runs the function of ``call``."""
    return inspect.isgenerator(generator) and generator.gi_code is getattr(call.func, "__code__", None)
