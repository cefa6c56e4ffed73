"""Monkey-patching helpers that add permanent or temporary hooks where torch or a framework offers none.

Each patch needs a row in ``patch_table.py``. The fork server loads this file by path, so it imports only the standard
library.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from types import FunctionType, MethodType, ModuleType
from typing import Any

Undo = Callable[[], None]

_replacements = weakref.WeakValueDictionary[int, Any]()


def patch(owner: Any, name: str, function: Callable[..., Any]) -> Undo:
    """Replaces a function of a class or a module, and returns a function that undoes this.

    The replacement has the original's name, docstring and signature, and pickles by that name. A module's function is
    also replaced under its aliases, such as ``torch.serialization.save`` for ``torch.save``.
    """
    original, places = getattr(owner, name), [(owner, name)]
    if isinstance(owner, ModuleType):
        places = list(dict.fromkeys([*places, *_aliases(original, name)]))
        if not (isinstance(original, FunctionType) and isinstance(function, FunctionType)):
            function = _Replacement(function)
    _replacements[id(function)] = functools.update_wrapper(function, original)
    if isinstance(owner, type) and name not in vars(owner):
        # Under the name of the base class, pickle would find the original.
        function.__module__, function.__qualname__ = owner.__module__, f"{owner.__qualname__}.{name}"
    return functools.partial(_undo_all, [_replace(*place, function) for place in places])


def unpatched(function: Any) -> Any:
    """Returns the original behind a function that `patch` has installed. Any other object is returned as it is."""
    return unpatched(function.__wrapped__) if id(function) in _replacements else function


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
        _undo_all(undos)


def wrapped(owner: Any, **hooks: Callable[..., Any]) -> AbstractContextManager[None]:
    """In this block, each hook is called in place of an object's method, with that method as its first argument."""
    return replaced(owner, **{name: functools.partial(hook, getattr(owner, name)) for name, hook in hooks.items()})


class _Replacement(functools.partial[Any]):
    """A callable that binds as a method only if the function that it replaces does. A builtin like ``open`` does not.

    Calling it adds no Python frame.
    """

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        binds = instance is not None and isinstance(inspect.unwrap(self), FunctionType)
        return MethodType(self, instance) if binds else self

    @property
    def __signature__(self) -> inspect.Signature:
        # Newer versions of inspect don't follow the __wrapped__ of a descriptor.
        try:
            return inspect.signature(vars(self)["__wrapped__"])
        except ValueError as error:
            raise AttributeError("__signature__") from error

    def __reduce__(self) -> str:
        return str(vars(self)["__qualname__"])

    def __repr__(self) -> str:
        return repr(vars(self)["__wrapped__"])


def _aliases(function: object, name: str) -> Iterator[tuple[ModuleType, str]]:
    """Yields each imported module that holds ``function``, with the name under which it does.

    Installed packages have too many globals to read at each restart, so only ``name`` is looked up in them.
    """
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            # An ordinary attribute access would load a lazy module.
            names = object.__getattribute__(module, "__dict__")
            if "-packages/" not in str(names.get("__file__")):
                yield from ((module, alias) for alias, value in names.copy().items() if value is function)
            elif names.get(name) is function:
                yield module, name


def _undo_all(undos: list[Undo]) -> None:
    for undo in undos:
        undo()


def _replace(owner: Any, name: str, value: object) -> Undo:
    # For a method in C++, getattr would return a function that no longer binds to objects.
    is_own, original = name in vars(owner), vars(owner).get(name)
    setattr(owner, name, value)
    return lambda: setattr(owner, name, original) if is_own else delattr(owner, name)
