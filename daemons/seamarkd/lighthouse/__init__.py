"""The lighthouse daemon, which tracks membership, forms quorums and broadcasts failures.

``shell`` owns the sockets, and ``core`` passes each message to pure rules. ``nodes`` and ``suspicion`` decide when a
silent node is lost. The ranks of a job form a ``group``: ``quorum`` decides whether they may start an iteration, and
``group_failures`` decides which of their failures are published. ``replicas`` makes both decisions for replica groups.
``recovery`` defines what a restarted lighthouse waits for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from seamarkd.lighthouse.embedded import Served as Served
    from seamarkd.lighthouse.embedded import serve as serve

__all__ = ["Served", "serve"]


def __getattr__(name: str) -> Any:
    if name in __all__:
        from seamarkd.lighthouse import embedded

        return getattr(embedded, name)
    raise AttributeError(f"module 'seamarkd.lighthouse' has no attribute {name!r}")
