"""Runs code when the script has imported a module, so that Seamark need not import it earlier than the script does."""

from __future__ import annotations

import importlib.abc
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class AfterImport:
    """Calls a function when the script has imported a module. A script may look for it without importing it."""

    def __init__(self, module: str, then: Callable[[], object]) -> None:
        self._module = module
        self._then = then

    def install(self) -> None:
        """Installs the import hook, or calls the function immediately if the module is already imported."""
        if self._module in sys.modules:
            self._then()
            return
        _FINDER.waiting.setdefault(self._module, []).append(self._then)
        _FINDER.take_place()


class _WaitingFinder(importlib.abc.MetaPathFinder):
    """The one import hook for all awaited modules, because some trainers look for a missing module in every step."""

    def __init__(self) -> None:
        self.waiting: dict[str, list[Callable[[], object]]] = {}
        self._searching: set[str] = set()

    def take_place(self) -> None:
        """Makes this the first finder, or removes it if no module is awaited."""
        others = [finder for finder in sys.meta_path if finder is not self]
        sys.meta_path[:] = [self, *others] if self.waiting else others

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.waiting or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.discard(name)
        if spec is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                functions = self.waiting.pop(name, ())
                # The module may have added a finder that asks no other, as Comet does.
                self.take_place()
                for then in functions:
                    then()

            loader.exec_module = exec_module
        return spec


_FINDER = _WaitingFinder()
