"""``seamark run --auto-resume``: attaches snapshots to the frameworks that a script imports.

A worker calls `install` before its script. This module imports neither torch nor a framework, because the script may
set variables that these read when they are imported.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import os
import random
import sys
import zlib

from seamark._base.after_import import AfterImport
from seamark._base.environment import AUTO_RESUME
from seamark._worker.notices import tell_user

FRAMEWORKS = {
    "transformers.trainer": "seamark.integrations.transformers_loop",
    "lightning.pytorch.trainer.trainer": "seamark.integrations.lightning_snapshots",
    "pytorch_lightning.trainer.trainer": "seamark.integrations.lightning_snapshots",
    "torchtitan.trainer": "seamark.integrations.torchtitan_loop",
}
"""By the module that has a framework's trainer, the module whose ``attach()`` has to follow its import."""
NOTHING = (
    "--auto-resume has found no Trainer of transformers, Lightning or torchtitan, so the script trains as without it: "
    "for a loop of your own, use seamark.track"
)

_has_found = False


def is_on() -> bool:
    """Whether this process belongs to a job with ``--auto-resume``."""
    return AUTO_RESUME in os.environ


def install() -> None:
    """Call it once, before the script."""
    _seed_as_at_first(zlib.crc32(f"{os.environ[AUTO_RESUME]} {os.environ.get('RANK')}".encode()))
    for trainer, own in FRAMEWORKS.items():
        AfterImport(trainer, functools.partial(attach, own)).install()
    AfterImport("torch", _watch_optimizers).install()
    atexit.register(_tell_if_nothing_is_found, os.getpid())


def note_found() -> None:
    """Notes that a training was found, and that the user has been told what becomes of it."""
    global _has_found
    _has_found = True


def leave_alone(reason: str) -> None:
    """Tells the user why a training gets no snapshots."""
    note_found()
    tell_user(f"this training runs as without auto-resume, because {reason}")


def attach(module: str) -> None:
    """Lets one of the modules in `FRAMEWORKS` attach itself, or tells the user why it can't."""
    try:
        importlib.import_module(module).attach()
    except (ImportError, AttributeError) as error:
        leave_alone(f"Seamark does not know this version of its framework ({error})")


def _seed_as_at_first(seed: int) -> None:
    """Gives each process of this rank the same random seed.

    So after a fault, a script that sets no seed splits its data and makes its frozen layers as it did before.
    """
    random.seed(seed)
    AfterImport("numpy.random", lambda: sys.modules["numpy.random"].seed(seed)).install()
    AfterImport("torch", lambda: sys.modules["torch"].default_generator.manual_seed(seed)).install()


def _watch_optimizers() -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    from seamark._torch.hooks import never_compiled

    pid = os.getpid()
    register_optimizer_step_post_hook(never_compiled(lambda *_: _tell_if_nothing_is_found(pid)))


def _tell_if_nothing_is_found(pid: int) -> None:
    if _has_found or os.getpid() != pid or hasattr(sys, "last_value"):
        return
    note_found()
    trainings = sys.modules.get("seamark._engine.trainings")
    if not (trainings and trainings.has_trainings()):
        tell_user(NOTHING)
