"""Injects the ``CallWrapper`` into the arguments of a wrapped function."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from seamark.inprocess.call_wrapper import CallWrapper


class CallParameter(NamedTuple):
    """The parameter for the ``CallWrapper``, which the function's callers leave out."""

    name: str
    position: int
    """The parameter's positional index, or ``sys.maxsize`` if it is keyword-only."""


def call_parameter(function: Callable[..., Any]) -> CallParameter | None:
    """The parameter annotated with ``CallWrapper`` or ``CallWrapper | None``."""
    try:
        hints: dict[str, Any] = typing.get_type_hints(function)
    except NameError:
        # Only a type checker can resolve some annotation: compare the names as written.
        hints = inspect.get_annotations(function)
    for position, (name, parameter) in enumerate(inspect.signature(function).parameters.items()):
        hint = hints.get(name)
        if hint is CallWrapper or CallWrapper in typing.get_args(hint) or "CallWrapper" in str(hint).split("."):
            keyword_only = parameter.kind is inspect.Parameter.KEYWORD_ONLY
            return CallParameter(name, sys.maxsize if keyword_only else position)
    return None


def with_call(
    parameter: CallParameter | None, call: CallWrapper | None, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns ``args`` and ``kwargs`` with ``call`` inserted for ``parameter``."""
    if parameter is None:
        return args, dict(kwargs)
    if parameter.position < len(args):
        return (*args[: parameter.position], call, *args[parameter.position :]), dict(kwargs)
    return args, {**kwargs, parameter.name: call}


def check_arguments(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
    """Raises TypeError early if the arguments don't match, which inside the wrapper would cause a restart loop."""
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except TypeError as error:
        hint = "the CallWrapper goes to the parameter that is annotated with it, as in train(call: seamark.CallWrapper)"
        raise TypeError(f"{getattr(function, '__qualname__', function)}: {error}: {hint}") from None
