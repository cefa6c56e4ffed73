"""Hides the instrumentation of the script's functions from libraries that read bytecode.

numba compiles it. dill pickles it, and ``datasets`` names the cache of ``map`` by a hash of that pickle.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from seamark._auto.loops.rewriting import HOOKS
from seamark._base.after_import import AfterImport
from seamark._base.patching import before_call, patch, unpatched
from seamark._base.user_code import codes_in

BY_FILE: dict[str, CodeType] = {}
"""The original, uninstrumented code of each rewritten file, by path."""


def install() -> None:
    """Patches numba and dill when the script imports them."""
    AfterImport("numba.core.bytecode", _patch_numba).install()
    AfterImport("dill._dill", _patch_dill).install()
    AfterImport("dill.detect", _patch_search_for_globals).install()


def _remove_hooks(function: object) -> None:
    if type(function) is FunctionType and (module := BY_FILE.get(function.__code__.co_filename)):
        own = function.__code__
        if any(HOOKS in code.co_names for code in codes_in(own)):
            place = own.co_qualname, own.co_firstlineno, own.co_freevars
            found = [c for c in codes_in(module) if (c.co_qualname, c.co_firstlineno, c.co_freevars) == place]
            # Two lambdas in one line can't be told apart.
            function.__code__ = found[0] if len(found) == 1 else own


def _patch_numba() -> None:
    before_call(sys.modules["numba.core.bytecode"], "get_code_object", _remove_hooks)


@contextlib.contextmanager
def _without_hooks(function: FunctionType) -> Iterator[None]:
    hooked = function.__code__
    _remove_hooks(function)
    try:
        yield
    finally:
        function.__code__ = hooked


def _patch_dill() -> None:
    pickler = sys.modules["dill._dill"].Pickler
    save = pickler.save

    def save_without_hooks(self: Any, thing: Any, *more: Any, **named: Any) -> Any:
        if type(thing) is not FunctionType:
            return save(self, thing, *more, **named)
        with _without_hooks(thing):
            return save(self, thing, *more, **named)

    patch(pickler, "save", save_without_hooks)


def _patch_search_for_globals() -> None:
    """dill pickles a function with the globals that it uses, and also collects those of the functions that it calls."""
    detect, searched = sys.modules["dill.detect"], set[tuple[int, int]]()
    search = detect.globalvars

    def search_original(func: Any, *more: Any, **named: Any) -> Any:
        if (original := unpatched(func)) is func:
            with _without_hooks(func) if type(func) is FunctionType else contextlib.nullcontext():
                return search(func, *more, **named)
        # A recursive function finds its replacement under its own name.
        if (key := (threading.get_ident(), id(original))) in searched:
            return {}
        searched.add(key)
        try:
            return search(original, *more, **named)
        finally:
            searched.remove(key)

    patch(detect, "globalvars", search_original)
