"""The entry points of the daemons. Without the garbage collector, their imports take a sixth less time."""

from __future__ import annotations

import gc
from functools import partial
from importlib import import_module


def _run(daemon: str) -> None:
    gc.disable()
    module = import_module(f"seamarkd.{daemon}.main")
    # The imported modules stay, so the garbage collector need not search them later.
    gc.freeze()
    gc.enable()
    module.main()


agent = partial(_run, "agent")
coordinator = partial(_run, "coordinator")
lighthouse = partial(_run, "lighthouse")
web = partial(_run, "web")
