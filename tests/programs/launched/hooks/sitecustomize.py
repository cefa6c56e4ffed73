"""Gives each process that makes a process group the hooks of ``with_faults.py``, whichever program has started it."""

import functools
import os
import runpy
import sys
from pathlib import Path

from seamark._base.after_import import AfterImport
from seamark._base.patching import replaced

WITH_FAULTS = str(Path(__file__).parents[2] / "with_faults.py")


@functools.cache
def add_faults(rank, ranks):
    arguments = [WITH_FAULTS, os.environ["TEST_OUT"], os.environ["TEST_FAULTS"], os.devnull]
    with (
        replaced(os, environ={**os.environ, "RANK": str(rank), "WORLD_SIZE": str(ranks)}),
        replaced(sys, argv=arguments),
    ):
        runpy.run_path(WITH_FAULTS)


def watch_groups():
    from seamark._torch.group import after_each_default_group, own_rank

    after_each_default_group(lambda _, ranks: add_faults(own_rank(), ranks))


AfterImport("torch", watch_groups).install()
