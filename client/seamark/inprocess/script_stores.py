"""Redirects the TCPStore that a script written for NVRx creates to the job's store.

In such scripts, rank 0 starts a TCPStore on MASTER_PORT+2 (Megatron: MASTER_PORT+1) before it calls the wrapped
function. The job's store already listens on MASTER_PORT+2 and outlives rank 0, while nothing listens on MASTER_PORT+1.
All ranks therefore connect to the job's store as clients.

A script may create its store before its wrapper, so MASTER_PORT+2 is redirected as soon as ``seamark.inprocess`` is
imported; no other store could bind that port. Whether MASTER_PORT+1 is redirected depends on the wrapper's arguments.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from seamark._base import environment
from seamark._base.patching import patch

_distances: set[int] = set()
"""The offsets below the job store's port at which a script's TCPStore is redirected to the job's store."""


def share_job_store(*distances: int) -> None:
    """Patches ``TCPStore``, if torch is loaded, to connect to the job's store.

    The patch applies to ports that are ``distances`` below the job store's port. Later calls only add distances.
    """
    _distances.update(distances)
    store: Any = getattr(sys.modules.get("torch.distributed"), "TCPStore", None)
    if store is None or hasattr(store.__init__, "is_redirecting"):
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

    vars(connect_or_make)["is_redirecting"] = True
    patch(store, "__init__", connect_or_make)
