"""``python -m seamark.verifying DIRECTORY SCRIPT ARGUMENTS``: a worker runs the script with a probe in it.

The probe needs torch, but must not import it before the script does: variables that the script sets first would have no
effect.
"""

from __future__ import annotations

import importlib.abc
import importlib.util
import os
import runpy
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from seamark.verifying.guard import Guard
from seamark.verifying.records import RunFiles

if TYPE_CHECKING:
    from seamark.verifying.probe import Probe


class AfterImport(importlib.abc.MetaPathFinder):
    """Calls a function when the script has imported a module. A script may look for it without importing it."""

    def __init__(self, module: str, then: Callable[[], None]) -> None:
        self._module = module
        self._then = then
        self._is_searching = False

    def install(self) -> None:
        """Calls the function at once if the module is preloaded."""
        if self._module in sys.modules:
            self._then()
        else:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._module or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if self in sys.meta_path:
                    sys.meta_path.remove(self)
                    self._then()

            loader.exec_module = exec_module
        return spec


def main(directory: str, script: str, *arguments: str) -> None:
    files = RunFiles(Path(directory))
    plan = files.plan()
    guard = Guard(plan, files)
    guard.install()
    probes: list[Probe] = []

    def begin() -> None:
        from seamark.verifying.probe import Probe

        probes.append(Probe(plan, files, guard))

    AfterImport("torch", begin).install()
    # Either may come first: this module may be the one that imports torch, or be preloaded while torch is still hidden.
    AfterImport("seamark.tracking.tracked", AfterImport("torch", lambda: probes[0].watch_tracked()).install).install()
    sys.argv = [script, *arguments]
    # The script stays ``__main__`` after its end, as under Python: its files may refer to its classes.
    module = sys.modules["__main__"] = ModuleType("__main__")
    try:
        if plan.module:
            runpy._run_module_as_main(script)  # type: ignore[attr-defined]
        else:
            if not sys.flags.safe_path:
                sys.path[0] = os.path.dirname(os.path.realpath(script))
            module.__file__ = script
            exec(compile(Path(script).read_bytes(), script, "exec", dont_inherit=True), vars(module))
    except SystemExit as end:
        if end.code:
            raise
    for probe in probes:
        probe.script_has_ended()


if __name__ == "__main__":
    main(*sys.argv[1:])
