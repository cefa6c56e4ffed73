"""Lets a script call ``init_process_group`` again after ``destroy_process_group``.

torch gives the new group the store and the keys of the old one. So a rank that comes early reads the old addresses of
the others, and fails or hangs. Keepers use this module, so it needs only the standard library.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Iterator
from typing import Any


def give_each_group_new_keys() -> None:
    """Change ``init_process_group`` in this process, if torch is loaded. Later calls do nothing."""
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
    c10d.rendezvous = with_new_keys
