"""Connects the script's compilers to ``--keep-compile-cache``, or suggests that option."""

from __future__ import annotations

import contextlib
import os

from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._auto.sync import compile_cache
from seamark._auto.sync.arrival import own_place
from seamark._checkpoint_files.saving import writing
from seamark._torch import compilers
from seamark._worker.connection.notices import tell_user

SUGGESTED = "compile cache suggested"
"""The name of the `Note` that says that a job of the run has suggested the option."""

_is_settled = False


def install() -> None:
    """Has the caches restored when a compiler first needs them, because until then the script may move them."""
    if compile_cache.setting(os.environ):
        compilers.watch_compilers(_before_use)


def _before_use(compiler: compilers.Compiler) -> None:
    run = current_run()
    # Inductor's workers and the loader's are forks, which have this hook too.
    if run is None or not run.is_in_script or run.travel is None or run.travel.compile_cache is None:
        return
    try:
        with writing():
            caches, host = compilers.caches_in_use(compiler).items(), own_place(os.environ)[0]
            run.travel.compile_cache.before_use(run.directory, host, caches, _key)
    except Exception as error:  # no problem with a cache may fail the script's compilation
        tell_user(f"the compile cache is not restored, so the script compiles again: {error}")


def _key() -> str:
    return compile_cache.key_of(compilers.describe_platform())


def suggest_option(run: ScriptRun) -> None:
    """Suggests ``--keep-compile-cache`` once in a run, if it would save a new machine time. Call it at a snapshot."""
    global _is_settled
    if _is_settled or run.travel is None or run.record.rank:
        return
    # Another thread may be compiling, and change the times while they are read.
    with contextlib.suppress(RuntimeError):
        if (seconds := compilers.seconds_of_compiling()) <= compile_cache.SLOW:
            return
        _is_settled, cache = True, compilers.named_caches().get("inductor")
        is_open = compile_cache.setting(os.environ) is None and not run.notes.get(SUGGESTED)
        if is_open and cache and compile_cache.outlives(run.directory, cache):
            run.note(SUGGESTED)
            tell_user(
                f"torch.compile has taken {seconds:.0f} s, and would do so again on a new machine. With "
                "--keep-compile-cache, the compiled code is stored with the checkpoints. Add it if you trust all who "
                "can write there"
            )
