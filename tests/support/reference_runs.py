"""Results of undisturbed runs that all workers of pytest-xdist share."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path

import pytest


def computed_once(factory: pytest.TempPathFactory, name: str, compute: Callable[[Path], object]) -> str:
    """The result of ``compute`` as text. The first worker that asks for it calls the function with a new directory."""
    own = factory.getbasetemp()
    with (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own).joinpath(f"{name}.txt").open("a+") as shared:
        fcntl.flock(shared, fcntl.LOCK_EX)
        shared.seek(0)
        result = shared.read()
        if not result:
            result = str(compute(factory.mktemp(name)))
            shared.write(result)
    return result
