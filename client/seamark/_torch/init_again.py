"""Lets a script call ``init_process_group`` again after ``destroy_process_group``.

torch gives the new group the store and the keys of the old one. So a rank that comes early reads the old addresses of
the others, and fails or hangs. This module also shortens the wait for rank 0's store. Fork servers use it, so it needs
only the standard library.
"""

from __future__ import annotations

import functools
import os
import socket
import struct
import sys
import time
from collections.abc import Iterator
from typing import Any

from .torch_threads import wait_for_torch_threads

STORE_PATIENCE = 10.0
"""Seconds after which the wait for rank 0's store is left to torch."""
SHORTEST_PAUSE = 0.004


def give_each_group_new_keys() -> None:
    """Patch ``init_process_group`` to use fresh store keys for each group, if torch is loaded. Idempotent."""
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    rendezvous: Any = getattr(c10d, "rendezvous", None)
    if rendezvous is None or hasattr(rendezvous, "master_store"):
        return
    master_port = os.environ.get("MASTER_PORT")

    @functools.wraps(rendezvous)
    def with_new_keys(*args: Any, **kwargs: Any) -> Iterator[tuple[Any, int, int]]:
        for store, rank, size in rendezvous(*args, **kwargs):
            if str(getattr(store, "port", "")) == master_port:
                # This store stays, as under torchrun. Otherwise an early rank may reach it just before rank 0 ends it.
                vars(with_new_keys)["master_store"] = store
            # The store counts, and not this process, which may have made groups without the other ranks.
            number = store.add(f"seamark_groups_of_{size}/{rank}", 1)
            yield store if number == 1 else c10d.PrefixStore(f"group_{number}_of_{size}", store), rank, size

    vars(with_new_keys)["master_store"] = None
    # A script that calls torch.distributed.rendezvous itself keeps the original, so pickle needs another name for this.
    with_new_keys.__module__ = c10d.__name__
    c10d.rendezvous = with_new_keys
    _connect_without_pause(master_port)
    destroy_without_deadlock(c10d)


def destroy_without_deadlock(c10d: Any) -> None:
    """Patches process group shutdown to wait for torch's threads first. Idempotent.

    In torch 2.6, a group's destructor holds the GIL while it waits for threads that may need the GIL. They need it
    right after a collective, and every tracked loop ends with a collective.
    """
    shut_down = getattr(c10d, "_shutdown_backend", None)
    if shut_down and not hasattr(shut_down, "__wrapped__"):

        @functools.wraps(shut_down)
        def when_threads_are_done(group: Any) -> None:
            wait_for_torch_threads()
            shut_down(group)

        c10d._shutdown_backend = when_threads_are_done


def _connect_without_pause(master_port: str | None) -> None:
    """Makes ranks poll for rank 0's store before connecting.

    Otherwise an early rank sleeps for half a second in torch, which is most of the restart time.
    """
    module: Any = sys.modules.get("torch.distributed.rendezvous")
    create: Any = getattr(module, "_create_c10d_store", None)
    if create is None:
        return

    @functools.wraps(create)
    def when_it_listens(hostname: str, port: int, rank: int, *args: Any, **kwargs: Any) -> Any:
        began = time.monotonic()
        if rank != 0 and str(port) == master_port:
            while is_refused(hostname, port) and (waited := time.monotonic() - began) < STORE_PATIENCE:
                time.sleep(max(SHORTEST_PAUSE, waited / 20))
        return create(hostname, port, rank, *args, **kwargs)

    module._create_c10d_store = when_it_listens


def is_refused(host: str, port: int) -> bool:
    """Whether the host says that nothing listens on this port. Other errors are left to torch."""
    try:
        with socket.create_connection((host, port), timeout=1.0) as probe:
            if probe.getsockname() != probe.getpeername():
                return False
            # The kernel has given the probe this very port. A reset frees it at once for rank 0.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return True
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
