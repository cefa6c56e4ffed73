"""Helpers for tests that call ``fit`` or ``train`` in the process of the test."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from support.one_rank import new_process


def next_job(home: Path) -> None:
    """Leaves ``home`` as a successful job does: with the framework's checkpoints, and without Seamark's state."""
    new_process()
    for state in list(home.rglob("_seamark")):
        shutil.rmtree(state)


@pytest.fixture(autouse=True)
def survive_sigterm(_no_sigterm_is_left: None) -> None:
    """Gives the process a handler, because a SIGTERM in the last step would otherwise end it after the trainer."""
    signal.signal(signal.SIGTERM, lambda *_: None)


def without_snapshots() -> Any:
    """Returns a callback of Lightning that changes nothing, but with which a trainer can't have snapshots."""
    from lightning.pytorch.callbacks import ModelPruning

    return ModelPruning("l1_unstructured", apply_pruning=False, make_pruning_permanent=False)
