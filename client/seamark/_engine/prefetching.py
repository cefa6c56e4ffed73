"""Has a host fetch the state that it lacks while the script sets up. This module does not import torch."""

from __future__ import annotations

import os

from seamark._base.environment import GENERATION, JOB, RESUME_STEP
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
    environ = os.environ
    host = int(environ.get("GROUP_RANK", environ.get("NODE_RANK", 0)))
    hosts = int(environ.get("GROUP_WORLD_SIZE", environ.get("NNODES", 1)))
    generation = int(environ.get(GENERATION, 0))
    # After a restart, no host can tell whether another one is new.
    may_have_new_host = hosts > 1 and generation > 0
    if may_have_new_host or (directory and not is_in_memory):
        step = int(environ[RESUME_STEP]) if RESUME_STEP in environ else None
        start = f"{environ.get(JOB)}/{generation}/{rank_set}"
        start_prefetch(PrefetchOrder(start, host, hosts, directory, step), memory)
