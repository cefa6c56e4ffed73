"""``python -m seamark.verifying DIRECTORY SCRIPT ARGUMENTS``: a worker runs the script with a probe in it.

The probe needs torch, but must not import it before the script does: variables that the script sets first would have no
effect.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from seamark._base.after_import import AfterImport
from seamark.integrations import auto_resume
from seamark.integrations.own_loops import hooks
from seamark.verifying.guard import FileGuard
from seamark.verifying.records import RunFiles

if TYPE_CHECKING:
    from seamark.verifying.probe import Probe


def main(directory: str, script: str, *arguments: str) -> None:
    files = RunFiles(Path(directory))
    plan = files.plan()
    guard = FileGuard(plan, files)
    guard.install()
    probes: list[Probe] = []

    def begin() -> None:
        from seamark.verifying.probe import Probe

        probes.append(Probe(plan, files, guard))

    AfterImport("torch", begin).install()
    # Either may come first: this module may be the one that imports torch, or be preloaded while torch is still hidden.
    AfterImport(
        "seamark._engine.training_run", AfterImport("torch", lambda: probes[0].watch_tracked()).install
    ).install()
    AfterImport("deepspeed", AfterImport("torch", lambda: probes[0].watch_deepspeed()).install).install()
    sys.argv = [script, *arguments]
    if auto_resume.is_on():
        # Otherwise the name of its directory would come from this module's arguments, and differ from run to run.
        hooks.begin_script(sys.argv)
    # The script stays ``__main__`` after its end, as under Python: its files may refer to its classes.
    module = sys.modules["__main__"] = ModuleType("__main__")
    try:
        if plan.module:
            runpy._run_module_as_main(script)  # type: ignore[attr-defined]
        else:
            if not sys.flags.safe_path:
                sys.path[0] = os.path.dirname(os.path.realpath(script))
            module.__file__ = script
            code = compile(source := Path(script).read_bytes(), script, "exec", dont_inherit=True)
            exec(hooks.with_hooks(code, source, "__main__") if auto_resume.is_on() else code, vars(module))
    except SystemExit as end:
        if end.code:
            raise
    for probe in probes:
        probe.script_has_ended()


if __name__ == "__main__":
    main(*sys.argv[1:])
