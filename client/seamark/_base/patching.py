"""Hooks in places where a framework has none, for the time of one training."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any


@contextlib.contextmanager
def replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    """Gives an object, a class or a module other attributes in this block."""
    before = {name: vars(owner)[name] for name in attributes if name in vars(owner)}
    for name, value in attributes.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name in attributes:
            setattr(owner, name, before[name]) if name in before else delattr(owner, name)


def wrapped(owner: Any, **hooks: Callable[..., Any]) -> AbstractContextManager[None]:
    """In this block, each hook is called in place of an object's method, with that method as its first argument."""
    return replaced(owner, **{name: functools.partial(hook, getattr(owner, name)) for name, hook in hooks.items()})
