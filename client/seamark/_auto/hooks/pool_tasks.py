"""Names the tasks that a training loop has given to a thread pool, and that were not finished at its snapshot.

The snapshot lacks what such a task does to the script's variables, and a resume does not submit it again.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterable
from typing import Any

from seamark._auto.phases import IN_LOOP
from seamark._auto.run.script_run import current_run
from seamark._base.after_import import AfterImport
from seamark._base.patching import patch
from seamark._base.user_code import is_users_function
from seamark._worker.errors.suspects import SUSPECTS

POOLS = "concurrent.futures.thread"

_unfinished: dict[object, str] = {}
"""Maps the future of each task to the name of its function."""


def install() -> None:
    """Patches ``ThreadPoolExecutor.submit`` when the script imports it."""
    AfterImport(POOLS, _patch_submit).install()


def unfinished() -> list[str]:
    """Returns the names of the functions whose tasks are running or waiting."""
    return sorted(set(_unfinished.copy().values()))


def name_lost(names: Iterable[str]) -> None:
    """Gives the verdict on a resume the result of `unfinished` at the restored snapshot."""
    tasks = (f"the thread pool's task {name}" for name in names)
    SUSPECTS.add_lost(tasks, "it was not finished at the snapshot. Wait for its result in the step that submits it")


def _patch_submit() -> None:
    kind = sys.modules[POOLS].ThreadPoolExecutor
    original = kind.submit

    def submit(pool: Any, task: Any, /, *arguments: Any, **named: Any) -> Any:
        future = original(pool, task, *arguments, **named)
        script = current_run()
        function = _function_of(task)
        # A restart submits the tasks of the setup code again, and a library's function sees no variable of the script.
        if script is not None and script.position.phase in IN_LOOP and is_users_function(function):
            _unfinished[future] = function.__name__
            future.add_done_callback(_unfinished.pop)
        return future

    patch(kind, "submit", submit)


def _function_of(task: Any) -> Any:
    while isinstance(task, functools.partial):
        task = task.func
    return getattr(task, "__func__", task)
