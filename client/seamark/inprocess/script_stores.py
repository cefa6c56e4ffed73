"""Gives scripts for NVRx the job's store in the place of their own.

Their rank 0 starts a TCPStore on MASTER_PORT+2, or, as in Megatron, on MASTER_PORT+1, before it calls the wrapped
function. The job's store has the first of these ports, nothing has the second, and the job's store outlives rank 0. So
all ranks only connect to it.

A script may do this before it makes its wrapper. So the first of these ports is shared as soon as
``seamark.inprocess`` is imported: no store of its own could start there. The second one needs the wrapper's arguments.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from seamark._base import environment

_distances: set[int] = set()
"""How far below the port of the job's store a script may ask for its own, and gets the job's."""


def share_job_store(*distances: int) -> None:
    """Change torch's ``TCPStore`` in this process, if torch is loaded. Later calls only add distances."""
    _distances.update(distances)
    store: Any = getattr(sys.modules.get("torch.distributed"), "TCPStore", None)
    if store is None or getattr(store.__init__, "__module__", None) == __name__:
        return
    make = store.__init__

    def connect_or_make(
        self: Any,
        host_name: str,
        port: int,
        world_size: int | None = None,
        is_master: bool = False,
        *more: Any,
        **named: Any,
    ) -> None:
        for distance in _distances:
            if os.environ.get(environment.STORE) == f"{host_name}:{port + distance}":
                port, is_master = port + distance, False
                break
        make(self, host_name, port, world_size, is_master, *more, **named)

    store.__init__ = connect_or_make
