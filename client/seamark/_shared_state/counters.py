"""A job's counters in its TCPStore, and the names of each iteration's keys.

Rank 0 sets the counters before it enters an iteration, and every rank may read them. The numbers come from the
lighthouse's quorum.
"""

from __future__ import annotations

import re
from typing import Any

from seamark._torch.nccl import DUMP_KEY

GLOBAL_ITERATION = "global_iteration_counter"
JOB_RESTARTS = "job_restart_counter"


def ranks_restarted(iteration: int) -> str:
    """The key with the number of ranks that entered this iteration."""
    return f"iteration_{iteration}_ranks_restart_counter"


def process_group_prefix(iteration: int) -> str:
    """The prefix under which the ranks of this iteration create their process groups."""
    return f"iteration_{iteration}_pg"


def announce(store: Any, *, iteration: int, restarts: int, ranks: int) -> None:
    """Set the counters, and read one back, because ``set`` reports no error if the store has just died.

    It also deletes the key that a watchdog of NCCL may have left in an earlier iteration, which would end a process of
    this one.
    """
    store.delete_key(DUMP_KEY)
    store.set(JOB_RESTARTS, str(restarts))
    store.set(ranks_restarted(iteration), str(ranks))
    store.set(GLOBAL_ITERATION, str(iteration))
    store.get(GLOBAL_ITERATION)


def forget_before(store: Any, iteration: int) -> None:
    """Delete the keys of all earlier iterations, which no rank uses any more."""
    store.delete_key(DUMP_KEY)
    if not hasattr(store, "list_keys"):
        # Before torch 2.11 a store can't list its keys.
        return
    for key in store.list_keys():
        number = _KEY.match(key)
        if number is not None and int(number[1]) < iteration:
            store.delete_key(key)


_KEY = re.compile(r"iteration_(\d+)_")
