"""Warns about the script's callbacks and attributes that accumulate state which checkpoints omit."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable, Iterator
from types import FunctionType

from seamark._base.user_code import is_users_function
from seamark._checks.loop_source import definitions_of
from seamark._torch.modules import registered_names
from seamark._worker.connection.notices import tell_user

SETUP = ("__init__", "setup", "configure_", "prepare_")
"""The name prefixes of setup methods, which run again on resume."""


def name_unsaved(callbacks: Iterable[object], cure: str, module: object = None) -> None:
    """Warns about callback and module state that the checkpoint did not save. Call it on resume.

    Args:
        callbacks: the callbacks that don't save their state.
        cure: advice on how to save such state in this framework.
        module: a model whose plain attributes are not saved.
    """
    names = [
        type(callback).__name__
        for callback in callbacks
        if _methods(callback) and (_assigned(callback) or _holds_objects(callback))
    ]
    names += [f"{type(module).__name__}.{name}" for name in _assigned(module)]
    if names:
        tell_user(
            f"the checkpoint has no state of {', '.join(names)}, so any changes to them during training are lost on "
            f"resume: {cure}"
        )


def _methods(thing: object) -> list[tuple[str, FunctionType]]:
    """Returns the name and function of each method of ``thing`` that is defined in the user's code."""
    found = (
        (name, inspect.unwrap(member))
        for kind in type(thing).__mro__
        for name, member in vars(kind).items()
        if inspect.isfunction(member)
    )
    return [(name, method) for name, method in found if is_users_function(method)]


def _assigned(thing: object) -> list[str]:
    """Returns the attributes that the methods of ``thing`` assign during training.

    Parameters, buffers and submodules are excluded, because they are saved anyway.
    """
    methods = (method for name, method in _methods(thing) if not name.startswith(SETUP))
    return sorted({name for method in methods for name in _set_on_self(method)} - registered_names(thing))


def _set_on_self(method: FunctionType) -> Iterator[str]:
    nodes = [node for function in definitions_of(method) for node in ast.walk(function)]
    for node in (
        candidate
        for candidate in nodes
        if isinstance(candidate, ast.Attribute) and isinstance(candidate.ctx, ast.Store)
    ):
        if ast.unparse(node.value) in method.__code__.co_varnames[:1]:
            yield node.attr


def _holds_objects(callback: object) -> bool:
    """Whether ``callback`` holds a mutable object, such as a list or a copy of the model."""
    return any(isinstance(value, list | dict | set) or hasattr(value, "to") for value in vars(callback).values())
