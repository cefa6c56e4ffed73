"""``seamark run --auto-resume``: attaches snapshots to the frameworks that a script imports, or to its custom loops.

A worker calls `install` before its script. This module imports neither torch nor a framework, because the script may
set environment variables that they read when they are imported.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import importlib
import logging
import os
import sys

from seamark._base.after_import import AfterImport
from seamark._base.environment import AUTO_RESUME
from seamark._base.exceptions import RestartAbort
from seamark._worker import launched, script_handlers
from seamark.integrations._core.attaching import attaching
from seamark.integrations._core.found_trainings import tell_that_nothing_is_found
from seamark.integrations._core.seeding import seed_as_at_first
from seamark.integrations.own_loops import hooks
from seamark.integrations.runs.run import RUN

FRAMEWORKS = {
    "transformers.trainer": "seamark.integrations._transformers.loop",
    "lightning.pytorch.trainer.trainer": "seamark.integrations._lightning.snapshots",
    "pytorch_lightning.trainer.trainer": "seamark.integrations._lightning.snapshots",
    "torchtitan.trainer": "seamark.integrations._torchtitan.loop",
}
"""Maps each framework's trainer module to the adapter module whose ``attach()`` runs after it is imported."""


def is_on() -> bool:
    """Whether this process belongs to a job with ``--auto-resume``."""
    return AUTO_RESUME in os.environ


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
    hooks.install()
    atexit.register(_at_exit, os.getpid())


def attach(module: str) -> None:
    """Lets one of the modules in `FRAMEWORKS` attach itself, or tells the user why it can't."""
    # The script may only import the framework, and train in a loop of its own.
    with attaching(is_trainer=False):
        importlib.import_module(module).attach()


def _at_exit(pid: int) -> None:
    # Of the programs below a worker, most are not meant to train.
    worker = launched.Worker.read()
    is_script = os.getpid() == pid and (worker is None or (worker.pid == pid and not launched.has_launched_ranks()))
    is_cut_off = RUN.is_refused or RUN.saved or script_handlers.stop_request()
    if is_script and not is_cut_off and not hasattr(sys, "last_value"):
        # The job has been told to fail, and an exception could not change the exit code any more.
        with contextlib.suppress(RestartAbort):
            tell_that_nothing_is_found()
