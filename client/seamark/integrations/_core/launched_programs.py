"""``--auto-resume`` in a Python program below a worker. Whether that becomes a rank is not known when it starts.

So it gets the hooks that a worker has, which do nothing until a training begins (``_worker/launched.py``). This module
imports no torch.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import sys
from pathlib import Path
from typing import Any

from seamark._base import main_script
from seamark._base.after_import import AfterImport
from seamark._base.environment import CHOSEN_THREADS
from seamark._base.patching import before_call, replaced
from seamark._worker import launched
from seamark.integrations import auto_resume
from seamark.integrations._core.seeding import seed_as_at_first
from seamark.integrations.own_loops import hooks

RUN_AS_MAIN = "_run_module_as_main"
"""Python itself calls this function of ``runpy``, for ``-m`` and for a script that is a directory or an archive."""


def install() -> None:
    """Call it while Python starts."""
    if os.environ.get("OMP_NUM_THREADS") == os.environ.get(CHOSEN_THREADS, ""):
        # That number is for a worker that is alone on its host. A launcher chooses its own if the variable is missing.
        del os.environ["OMP_NUM_THREADS"]
    if sys.argv[0] not in ("", "-", "-c", "-m") and not os.path.exists(sys.argv[0]):
        return
    auto_resume.install_hooks()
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
        hooks.begin_script(sys.argv)


def _begin_spawned(data: dict[str, Any]) -> None:
    _seed(data.get("name", ""))
    hooks.begin_script(data.get("sys_argv", sys.argv))


def _seed(name: str) -> None:
    """Each process gets another seed, as without Seamark, and the same one after a fault."""
    kind = (name, *map(os.environ.get, ("RANK", "LOCAL_RANK", "NODE_RANK")), launched.program_of(sys.argv))
    seed_as_at_first((*kind, launched.count_start(kind)))


def _around_main(script: str | None) -> None:
    """Runs the script, or with None the module of ``-m``, as a worker would.

    Python compiles a script in C, where its loops would get no hooks. But if the script's path has an importer, as that
    of an archive has, Python leaves it to ``runpy``.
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
            with hooks.running_script([script or name, *sys.argv[1:]]):
                getattr(runpy, RUN_AS_MAIN)(name, *more)
            return
        path = sys.path.pop(0)
        sys.path_importer_cache[path] = None
        with hooks.running_script(sys.argv):
            exec(main_script.load(path, Path(path).read_bytes(), hooks.with_hooks), vars(sys.modules["__main__"]))

    undo.enter_context(replaced(runpy, **{RUN_AS_MAIN: run_as_main}))
    sys.path_hooks.append(find_importer)
    undo.callback(sys.path_hooks.remove, find_importer)
