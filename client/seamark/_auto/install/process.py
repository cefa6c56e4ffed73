"""``seamark run --auto-resume``: attaches snapshots to the frameworks that a script imports, or to its custom loops.

A worker calls `install` before its script. This module imports neither torch nor a framework, because the script may
set environment variables that they read when they are imported.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import os
import sys

from seamark._auto.adapters.attaching import attach
from seamark._auto.adapters.found_trainings import tell_that_nothing_is_found
from seamark._auto.hooks import compiling, file_hooks, loggers, native_hooks, programs, workers
from seamark._auto.install.script import watch_processes
from seamark._auto.install.seeding import seed_as_at_first, watch_new_generators
from seamark._auto.loops import importing, loop_hooks
from seamark._auto.run.script_run import current_run
from seamark._base.after_import import AfterImport
from seamark._base.environment import STAND_IN
from seamark._base.exceptions import RestartAbort
from seamark._worker.errors.hook_errors import contained
from seamark._worker.host import launched
from seamark._worker.stops import script_handlers

FRAMEWORKS = {
    "transformers.trainer": "seamark._auto.trainers.transformers",
    "lightning.pytorch.trainer.trainer": "seamark._auto.trainers.lightning.snapshots",
    "pytorch_lightning.trainer.trainer": "seamark._auto.trainers.lightning.snapshots",
    "torchtitan.trainer": "seamark._auto.trainers.torchtitan.loop",
}
"""Maps each framework's trainer module to the adapter module whose ``attach()`` runs after it is imported."""


def install() -> None:
    """Seeds the RNGs and installs the auto-resume hooks. Call it once, before the script runs."""
    seed_as_at_first(os.environ.get("RANK"))
    install_hooks()


def install_hooks() -> None:
    """Installs the auto-resume hooks. This is the part of `install` that does not depend on the rank."""
    # The script knows nothing of Seamark, so its own logs must not get these lines, or keep them from the terminal.
    logging.getLogger("seamark").propagate = False
    for trainer, own in FRAMEWORKS.items():
        AfterImport(trainer, functools.partial(attach, own)).install()
    importing.install()
    AfterImport("torch", loop_hooks.watch_torch).install()
    AfterImport("numpy.random", watch_new_generators).install()
    AfterImport("multiprocessing.process", watch_processes).install()
    AfterImport("multiprocessing.spawn", workers.watch_spawns).install()
    AfterImport("safetensors.torch", _watch_safetensors).install()
    AfterImport("safetensors.numpy", _watch_safetensors_of_numpy).install()
    # DeepSpeed may be preloaded while torch is still hidden.
    AfterImport("deepspeed", AfterImport("torch", _watch_deepspeed).install).install()
    compiling.install()
    file_hooks.prepare()
    loggers.install()
    native_hooks.install()
    programs.install()
    script_handlers.install()
    atexit.register(_at_exit, os.getpid())


def _watch_deepspeed() -> None:
    from seamark._auto.deepspeed.custom_loop import watch_engines

    with contained():
        watch_engines(loop_hooks.report_update)


def _watch_safetensors() -> None:
    file_hooks.watch_saves(sys.modules["safetensors.torch"], "save_file", "filename")
    file_hooks.watch_loads(sys.modules["safetensors.torch"], "load_file", "filename")


def _watch_safetensors_of_numpy() -> None:
    file_hooks.watch_saves(sys.modules["safetensors.numpy"], "save_file", "filename")


def _at_exit(pid: int) -> None:
    # Of the programs below a worker, most are not meant to train.
    worker = launched.Worker.read()
    # A stand-in that leads its process group has taken the place of the shell, as after ``exec python``.
    is_command = worker is not None and (worker.pid == pid or (STAND_IN in os.environ and os.getppid() == os.getpgrp()))
    is_script = os.getpid() == pid and (worker is None or (is_command and not launched.has_launched_ranks()))
    run = current_run()
    is_cut_off = (run and (run.is_refused or run.saved)) or script_handlers.stop_request()
    if is_script and not is_cut_off and not hasattr(sys, "last_value"):
        # The job has been told to fail, and an exception could not change the exit code any more.
        with contextlib.suppress(RestartAbort):
            tell_that_nothing_is_found()
