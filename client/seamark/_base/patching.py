"""Monkey-patching helpers that add permanent or temporary hooks where torch or a framework offers none."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

Undo = Callable[[], None]


def patch(owner: Any, name: str, function: Callable[..., Any]) -> Undo:
    """Replaces a function of a class or a module. The new one gets the name and the signature of the original."""
    return _replace(owner, name, functools.update_wrapper(function, getattr(owner, name)))


def before_call(owner: Any, name: str, first: Callable[..., object]) -> Undo:
    """From now on, each call of this function is preceded by a call of ``first`` with the same arguments."""
    original = getattr(owner, name)

    def preceded(*args: Any, **kwargs: Any) -> Any:
        first(*args, **kwargs)
        return original(*args, **kwargs)

    return patch(owner, name, preceded)


def after_call(owner: Any, name: str, then: Callable[[Any], object]) -> Undo:
    """From now on, each call of this method is followed by a call of ``then`` with its object."""
    original = getattr(owner, name)

    def followed(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(self, *args, **kwargs)
        then(self)
        return result

    return patch(owner, name, followed)


@contextlib.contextmanager
def replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    """Temporarily replaces attributes of an object, class or module within the block."""
    undos = [_replace(owner, name, value) for name, value in attributes.items()]
    try:
        yield
    finally:
        for undo in undos:
            undo()


def wrapped(owner: Any, **hooks: Callable[..., Any]) -> AbstractContextManager[None]:
    """In this block, each hook is called in place of an object's method, with that method as its first argument."""
    return replaced(owner, **{name: functools.partial(hook, getattr(owner, name)) for name, hook in hooks.items()})


def _replace(owner: Any, name: str, value: object) -> Undo:
    # For a method in C++, getattr would return a function that no longer binds to objects.
    is_own, original = name in vars(owner), vars(owner).get(name)
    setattr(owner, name, value)
    return lambda: setattr(owner, name, original) if is_own else delattr(owner, name)
