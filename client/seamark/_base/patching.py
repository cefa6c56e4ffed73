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
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from types import FunctionType, MethodType, ModuleType
from typing import Any

Undo = Callable[[], None]

_replacements = weakref.WeakValueDictionary[int, Any]()
_holders = defaultdict[int, list[str]](list)
"""The modules in whose globals a callable has been seen, by its id."""
_indexed: dict[str, tuple[int, int]] = {}
"""The id and the size of each module's namespace when it was indexed."""


def patch(owner: Any, name: str, function: Callable[..., Any]) -> Undo:
    """Replaces a function of a class or a module, and returns a function that undoes this.

    The replacement has the original's name, docstring and signature, and pickles by that name. A module's function is
    also replaced under its aliases, such as ``torch.serialization.save`` for ``torch.save``. The replacement
    of a class method gets the class as its first argument.
    """
    return patch_all([(owner, name, function)])


def patch_all(patches: Sequence[tuple[Any, str, Callable[..., Any]]]) -> Undo:
    """Applies `patch` to each ``(owner, name, function)``."""
    if any(isinstance(owner, ModuleType) for owner, _, _ in patches):
        index_modules()
    undos = []
    for owner, name, function in patches:
        is_of_class = isinstance(vars(owner).get(name), classmethod)
        original = getattr(owner, name).__func__ if is_of_class else getattr(owner, name)
        if isinstance(owner, ModuleType) and not (type(original) is type(function) is FunctionType):
            function = _Replacement(function)
        _replacements[id(function)] = functools.update_wrapper(function, original)
        if isinstance(owner, type) and name not in vars(owner):
            # Under the name of the base class, pickle would find the original.
            function.__module__, function.__qualname__ = owner.__module__, f"{owner.__qualname__}.{name}"
        if is_of_class:
            # Under the method's own name, dill and cloudpickle would find a bound method, and so copy Seamark's code.
            function.__qualname__ += ".__func__"
        places = [(owner, name)]
        if isinstance(owner, ModuleType):
            places += _aliases(owner, original)
            _holders[id(function)] = list(_holders[id(original)])
        undos += [_replace(*place, classmethod(function) if is_of_class else function) for place in places]
    return functools.partial(_undo_all, undos)


def reserve(places: Sequence[tuple[ModuleType, str]]) -> list[Any]:
    """Patches modules' functions with replacements that only call them, and returns these for `redirect`.

    A package may keep a function where no search finds it, as in a default argument. So a hook that is not ready
    before the script's imports takes its place early.
    """
    patch_all([(module, name, functools.partial(getattr(module, name))) for module, name in places])
    return [getattr(module, name) for module, name in places]


def redirect(replacement: Any, hook: Callable[..., Any]) -> None:
    """Makes a replacement from `reserve` call ``hook``, with the original function as its first argument."""
    replacement.__setstate__((hook, (replacement.__wrapped__,), None, vars(replacement)))


def index_modules() -> None:
    """Notes the callables of the modules that are new or have grown, so that patches need not search for aliases.

    The fork server calls this once for all of its workers.
    """
    for name, module in list(sys.modules.items()):
        names = _globals_of(module)
        if _indexed.get(name) != (version := (id(names), len(names))):
            _indexed[name] = version
            for key in map(id, filter(callable, list(names.values()))):
                _holders[key].append(name)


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
        # The original decides, because not only Python's functions bind: those of Cython do too.
        original = vars(self)["__wrapped__"]
        if instance is None or not hasattr(type(original), "__get__"):
            return self
        found = type(original).__get__(original, instance, owner)
        return MethodType(self, instance) if getattr(found, "__self__", None) is instance else self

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


def _aliases(owner: ModuleType, function: object) -> list[tuple[ModuleType, str]]:
    """Returns the imported modules that hold a function of ``owner``, with their names for it."""
    if owner not in map(sys.modules.get, _holders[id(function)]):
        # Other code has patched this function since, and may have replaced its aliases too.
        _indexed.clear()
        _holders.clear()
        index_modules()
    modules = [sys.modules[name] for name in dict.fromkeys(_holders[id(function)]) if name in sys.modules]
    return [(each, name) for each in modules for name, value in list(_globals_of(each).items()) if value is function]


def _globals_of(module: object) -> dict[str, Any]:
    # An ordinary attribute access would load a lazy module.
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def _undo_all(undos: list[Undo]) -> None:
    for undo in reversed(undos):
        undo()


def _replace(owner: Any, name: str, value: object) -> Undo:
    # For a method in C++, getattr would return a function that no longer binds to objects.
    is_own, original = name in vars(owner), vars(owner).get(name)
    setattr(owner, name, value)
    return lambda: setattr(owner, name, original) if is_own else delattr(owner, name)
