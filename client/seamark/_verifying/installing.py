"""Installs the `FileGuard` and the `Probe` of ``seamark verify`` in a process.

The probe needs torch, but must not import it before the script does. Otherwise, environment variables that the script
sets before its import would have no effect.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from seamark._base.after_import import AfterImport
from seamark._base.environment import VERIFY_RUN
from seamark._verifying.guard import FileGuard
from seamark._verifying.records import RunFiles

if TYPE_CHECKING:
    from seamark._verifying.probe import Probe


def install(files: RunFiles) -> Callable[[], None]:
    """Installs the guard and the probe. Returns a function to call when the script ends without an error."""
    guard = FileGuard(plan := files.plan(), files)
    guard.install()
    probes: list[Probe] = []

    def begin() -> None:
        from seamark._verifying.probe import Probe

        probes.append(Probe(plan, files, guard))

    AfterImport("torch", begin).install()
    # Either may come first: this module may be the one that imports torch, or be preloaded while torch is still hidden.
    AfterImport(
        "seamark._engine.training_run", AfterImport("torch", lambda: probes[0].watch_tracked()).install
    ).install()
    AfterImport(
        "seamark._engine.resume_check.check", AfterImport("torch", lambda: probes[0].watch_checks()).install
    ).install()
    AfterImport("deepspeed", AfterImport("torch", lambda: probes[0].watch_deepspeed()).install).install()
    return lambda: probes[0].script_has_ended() if probes else None


def install_below_command() -> None:
    """Installs the guard and the probe at the startup of a Python program that the verified command launches."""
    at_end = install(RunFiles(Path(os.environ[VERIFY_RUN])))
    atexit.register(lambda: None if hasattr(sys, "last_value") else at_end())
