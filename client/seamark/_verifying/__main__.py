"""Runs a script or command with the instrumentation of ``seamark verify``.

Usage: ``python -m seamark._verifying DIRECTORY SCRIPT ARGUMENTS``.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path
from types import ModuleType

from seamark._auto.adapters.attaching import is_on
from seamark._auto.install.script import begin_script
from seamark._auto.loops.importing import with_hooks
from seamark._base import main_script
from seamark._base.environment import STARTUP_DIRECTORY, VERIFY_RUN
from seamark._base.user_code import SEAMARK
from seamark._verifying.guard import FileGuard
from seamark._verifying.installing import install
from seamark._verifying.records import RunFiles


def main(directory: str, script: str, *arguments: str) -> None:
    files = RunFiles(Path(directory))
    plan = files.plan()
    FileGuard(plan, files).restrict_writes()
    if plan.is_command:
        paths = os.path.dirname(SEAMARK) + STARTUP_DIRECTORY, os.environ.get("PYTHONPATH")
        variables = {VERIFY_RUN: directory, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        os.execvpe(script, [script, *arguments], os.environ | variables)
    at_end = install(files)
    sys.argv = [script, *arguments]
    if is_on():
        # Otherwise the state directory would be named after this module's arguments, which differ between runs.
        begin_script(sys.argv)
    # The script stays ``__main__`` after it ends, as in plain Python: pickles may refer to its classes.
    module = sys.modules["__main__"] = ModuleType("__main__")
    try:
        if plan.module:
            runpy._run_module_as_main(script)  # type: ignore[attr-defined]
        else:
            if not sys.flags.safe_path:
                del sys.path[0]  # ``-m`` has put the working directory there.
            path, rewrite = Path(script).absolute(), with_hooks if is_on() else None
            exec(main_script.load(str(path), path.read_bytes(), rewrite), vars(module))
    except SystemExit as end:
        if end.code:
            raise
    at_end()


if __name__ == "__main__":
    main(*sys.argv[1:])
