"""Notices when the user quits pdb, or a debugger that is built on it, such as ipdb or that of ``torch.distributed``.

The exit of the process does not show this: depending on the Python version and the debugger, quitting raises
``BdbQuit`` or ``SystemExit``, and scripts and launchers turn these into other errors.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from .after_import import AfterImport
from .patching import patch


def call_at_quit(function: Callable[[], object]) -> None:
    """Calls ``function`` whenever a debugger is quit, by a command or at the end of its input."""
    AfterImport("pdb", lambda: _watch_commands(sys.modules["pdb"], function)).install()


def _watch_commands(pdb: ModuleType, function: Callable[[], object]) -> None:
    # The script's directory may have another module of that name.
    debugger: Any = getattr(pdb, "Pdb", None)
    if (run_command := getattr(debugger, "onecmd", None)) is None:
        return

    def onecmd(self: Any, *arguments: Any, **named: Any) -> Any:
        try:
            result = run_command(self, *arguments, **named)
        except SystemExit:
            function()
            raise
        if getattr(self, "quitting", False):
            function()
        return result

    patch(debugger, "onecmd", onecmd)
