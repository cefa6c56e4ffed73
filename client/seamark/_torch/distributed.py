"""Accessors for private parts of ``torch.distributed``. This module does not import torch."""

from __future__ import annotations

import json
import sys
import weakref
from contextlib import suppress
from datetime import timedelta
from typing import Any

PLACEMENTS = {"Shard": ("dim",), "_StridedShard": ("dim", "split_factor"), "Partial": ("reduce_op",), "Replicate": ()}
"""The placements of a DTensor, and the arguments that make each."""
DDP_BROADCAST = "_distributed_broadcast_coalesced"
"""The method in which DDP sends the buffers of a model."""
OWN_GROUPS = "seamark"
"""The prefix of the descriptions of Seamark's own process groups."""

_own_counts: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""The number of collectives in each of Seamark's groups. torch sees only their messages, and counts none."""


def count_own_collective(group: Any) -> None:
    """Counts a collective of ``collectives.py``, so that a hang in it shows which rank is behind."""
    _own_counts[group] = _own_counts.get(group, 0) + 1


def group_names() -> dict[Any, str]:
    """The name of each process group of this rank."""
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    return {} if c10d is None else dict(c10d._world.pg_names)


def last_collectives(max_groups: int) -> dict[str, tuple[int, str]]:
    """By the name of each process group of this rank, the number and the name of its last collective."""
    if "torch.distributed.distributed_c10d" not in sys.modules:
        return {}
    names = _names_of_collectives()
    found = {}
    for group, name in list(group_names().items())[:max_groups]:
        if getattr(group, "group_desc", "").startswith(OWN_GROUPS):
            found[name] = _own_counts.get(group, 0), "all_reduce"
            continue
        try:
            number = int(group._get_sequence_number_for_group())
        except (AttributeError, RuntimeError):
            # Some backends don't count.
            continue
        found[name] = number, names.get((name, number), "")
    return found


def collectives_issued() -> int:
    """Returns the number of collectives that this rank has issued in all its process groups."""
    total = 0
    for group in group_names():
        total += _own_counts.get(group, 0)
        # Some backends don't count.
        with suppress(AttributeError, RuntimeError):
            total += int(group._get_sequence_number_for_group())
    return total


def given_group_timeout() -> float:
    """Returns the longest timeout in seconds that the script has given a process group, or 0.0 if it gave none.

    A timeout that equals the backend's default can't be told from the default.
    """
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    given = [timedelta()]
    for group in group_names():
        # The groups and backends of other libraries may lack these private parts.
        with suppress(AttributeError, RuntimeError, ValueError):
            if not group.group_desc.startswith(OWN_GROUPS):
                default = c10d._get_default_timeout(c10d.get_backend(group))
                timeouts = (group._get_backend(device).options._timeout for device in group._device_types)
                given.extend(timeout for timeout in timeouts if timeout != default)
    return max(given).total_seconds()


def _names_of_collectives() -> dict[tuple[str, int], str]:
    """The names of the collectives of each group by their numbers, from torch's flight recorder.

    Not used while a GPU is in use: the recorder asks the driver about each collective, and may wait for it forever.
    """
    torch: Any = sys.modules.get("torch")
    dump = getattr(torch._C._distributed_c10d, "_dump_fr_trace_json", None) if torch is not None else None
    if dump is None or torch.cuda.is_initialized():
        return {}
    entries = json.loads(dump(True, False)).get("entries", [])
    return {
        (entry["process_group"][0], entry["collective_seq_id"]): entry["profiling_name"].rpartition(":")[2]
        for entry in entries
        if not entry["is_p2p"]
    }


def nccl_options(timeout: timedelta) -> Any:
    """The options for a ``ProcessGroupNCCL`` with this timeout."""
    options = sys.modules["torch.distributed"].ProcessGroupNCCL.Options()
    options._timeout = timeout
    return options


def forget_save_plans() -> None:
    """Clears the distributed checkpoint's plan caches.

    With ``enable_plan_caching``, a rank would otherwise not resend a plan that it has sent before.
    """
    planner = getattr(sys.modules.get("torch.distributed.checkpoint.planner"), "SavePlanner", object)
    for name, cache in vars(planner).items():
        if name.startswith("_cached_") and isinstance(cache, dict):
            cache.clear()
