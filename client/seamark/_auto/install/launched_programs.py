"""Enables ``--auto-resume`` in the Python subprocesses of a worker.

At startup it is unknown whether a subprocess will become a rank. So each gets the same hooks as a worker, which do
nothing until a run starts (``_worker/host/launched.py``). This module does not import torch.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import sys
from typing import Any

from seamark._auto.install.process import install_hooks
from seamark._auto.install.script import begin_script, running_script
from seamark._auto.install.seeding import seed_as_at_first
from seamark._auto.loops.importing import with_hooks
from seamark._base import debuggers, kept_sources, main_script
from seamark._base.after_import import AfterImport
from seamark._base.environment import CHOSEN_THREADS
from seamark._base.patching import before_call, replaced
from seamark._worker import user_stops
from seamark._worker.host import launched

RUN_AS_MAIN = "_run_module_as_main"
"""The ``runpy`` function that the interpreter calls for ``-m``, and for a script that is a directory or an archive."""


def install() -> None:
    """Installs the ``--auto-resume`` hooks in this process. Call it during interpreter startup."""
    if os.environ.get("OMP_NUM_THREADS") == os.environ.get(CHOSEN_THREADS, ""):
        # Seamark's thread count assumes one rank per host. Unset it, so that the launcher chooses its own.
        del os.environ["OMP_NUM_THREADS"]
    if sys.argv[0] not in ("", "-", "-c", "-m") and not os.path.exists(sys.argv[0]):
        return
    install_hooks()
    debuggers.call_at_quit(user_stops.note_debugger_quit)
    if "--multiprocessing-fork" in sys.argv:
        # Such a process gets its name and its arguments from its parent, just before it imports the script.
        spawn = "multiprocessing.spawn"
        AfterImport(spawn, lambda: before_call(sys.modules[spawn], "prepare", _begin_spawned)).install()
        return
    _seed("")
    if sys.argv[0] == "-m":
        _around_main(None)
    elif os.path.isfile(sys.argv[0]) and not sys.argv[0].endswith(".pyc"):
        _around_main(sys.argv[0])
    else:
        begin_script(sys.argv)


def _begin_spawned(data: dict[str, Any]) -> None:
    _seed(data.get("name", ""))
    begin_script(data.get("sys_argv", sys.argv))


def _seed(name: str) -> None:
    """Sets an RNG seed that differs between processes, as without Seamark, but stays the same across restarts."""
    kind = (name, *map(os.environ.get, ("RANK", "LOCAL_RANK", "NODE_RANK")), launched.program_of(sys.argv))
    seed_as_at_first((*kind, launched.count_start(kind)))


def _around_main(script: str | None) -> None:
    """Makes the interpreter run ``script``, or the ``-m`` module if it is None, with a worker's hooks.

    Python normally compiles a script in C, where its loops can't be instrumented. But it delegates to ``runpy`` if the
    script's path has an importer, as a zip archive does. So this function registers a dummy importer for that path.
    """
    undo = contextlib.ExitStack()

    def find_importer(path: str) -> Any:
        if script is None or os.path.realpath(path) != os.path.realpath(script):
            raise ImportError
        return find_importer

    def run_as_main(name: str, *more: Any) -> None:
        undo.close()
        importer: object = sys.path_importer_cache.get(next(iter(sys.path), ""))
        if script is None or importer is not find_importer:
            with running_script([script or name, *sys.argv[1:]]):
                getattr(runpy, RUN_AS_MAIN)(name, *more)
            return
        path = sys.path.pop(0)
        sys.path_importer_cache[path] = None
        with running_script(sys.argv):
            exec(main_script.load(path, kept_sources.read(path), with_hooks), vars(sys.modules["__main__"]))

    undo.enter_context(replaced(runpy, **{RUN_AS_MAIN: run_as_main}))
    sys.path_hooks.append(find_importer)
    undo.callback(sys.path_hooks.remove, find_importer)
