"""Has a host fetch the state that it lacks while the script sets up. This module does not import torch."""

from __future__ import annotations

import os
from collections.abc import Callable

from seamark._base.environment import JOB, RESUME_STEP, STORE, attempt_number
from seamark._storage.prefetch.neighbours import PARCEL as PARCEL
from seamark._storage.prefetch.neighbours import fetch_parcels
from seamark._storage.prefetch.order import PrefetchOrder, start_prefetch
from seamark._worker.host.host_memory import HostMemory


def prefetch_state(memory: HostMemory, rank_set: int, directory: str, *, is_in_memory: bool) -> None:
    """Starts the prefetch for the script's first training loop, if a host may need it. Call it before the script.

    Args:
        memory: the job's memory.
        rank_set: the number of this process's set of ranks.
        directory: that loop's checkpoint directory; empty if this host knows of no earlier attempt.
        is_in_memory: whether this host has taken part in an earlier attempt of this job.
    """
    order = _order_for(rank_set)
    if _may_have_new_host(order) or (directory and not is_in_memory):
        step = int(os.environ[RESUME_STEP]) if RESUME_STEP in os.environ else None
        start_prefetch(order._replace(directory=directory, step=step), memory)


def parcels_of_hosts(rank_set: int, is_wanted: Callable[[str], bool]) -> list[bytes]:
    """Returns the parcels that the other hosts offer after their `prefetch_state`, if they have wanted names."""
    order = _order_for(rank_set)
    return fetch_parcels(order, is_wanted) if _may_have_new_host(order) and STORE in os.environ else []


def _order_for(rank_set: int) -> PrefetchOrder:
    environ = os.environ
    host = int(environ.get("GROUP_RANK", environ.get("NODE_RANK", 0)))
    hosts = int(environ.get("GROUP_WORLD_SIZE", environ.get("NNODES", 1)))
    return PrefetchOrder(f"{environ.get(JOB)}/{attempt_number()}/{rank_set}", host, hosts)


def _may_have_new_host(order: PrefetchOrder) -> bool:
    """After a restart, no host can tell whether another one is new."""
    return order.hosts > 1 and attempt_number() > 0
