"""The process that prefetches for one host: ``python -m seamark._storage.prefetch.program ORDER PID``.

It ends with its order, with the process ``PID``, or when the script needs the memory of its cache. It reports no error,
because the restore meets the same one, or does without what is missing.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from seamark._base.open_files import close_all_from
from seamark._state.schema import Content
from seamark._storage.memory.budget import NEGLIGIBLE, SHORTEST_LOOK
from seamark._storage.prefetch.cache import Cache
from seamark._storage.prefetch.neighbours import (
    PARCEL,
    NeighbourSource,
    Offer,
    Snapshots,
    exchange_offers,
    newest_version,
    snapshots_in,
)
from seamark._storage.prefetch.order import MEMORY_IN_PROGRAM, PrefetchOrder
from seamark._storage.prefetch.sources import THREADS, Plan, SnapshotSource, plan_for, stored_sources
from seamark._worker.host.host_memory import HostMemory


def make_plan(order: PrefetchOrder, snapshots: Snapshots, offers: Sequence[Offer]) -> Plan:
    """Guesses the state as the restore chooses it, from memory or else from storage, and plans what this host lacks."""
    sources: Sequence[SnapshotSource] = []
    present = set[Content]()
    if version := newest_version(offers):
        if all((version, rank) in snapshots for rank in order.ranks_among(version.ranks)):
            return {}
        held = (description for description, _ in snapshots.values() if description.version == version)
        present = {content for description in held for content, _ in description.stored()}
        names = ((offer.address, *name) for offer in offers for name in offer.snapshots)
        sources = [NeighbourSource(*name) for name in names if name[1] == version]
    elif order.directory:
        sources = stored_sources(order.directory, order.step)
    return plan_for(order.ranks_among(sources[0].ranks), sources, present) if sources else {}


class Prefetch:
    """Carries out an order.

    Attributes:
        is_needed: False once this process has nothing to serve and nothing to keep.
    """

    def __init__(self, order: PrefetchOrder, memory: HostMemory) -> None:
        self._order = order
        self._memory = memory
        self._cache: Cache | None = None
        self.is_needed = True

    def run(self) -> None:
        """Offers this host's snapshots and parcels, and fetches what it lacks."""
        snapshots = snapshots_in(self._memory) if self._order.hosts > 1 else {}
        parcels = self._memory.areas(PARCEL) if self._order.hosts > 1 else {}
        try:
            offers = exchange_offers(self._order, snapshots, parcels) if self._order.hosts > 1 else []
            self._fetch(make_plan(self._order, snapshots, offers))
        finally:
            self.is_needed = bool(snapshots or parcels or self._cache)

    def is_in_the_way(self) -> bool:
        """Returns whether the script needs the memory of the cache."""
        return self._cache is not None and not self._cache.fits()

    def _fetch(self, plan: Plan) -> None:
        contents = [content for offsets in plan.values() for content in offsets]
        if sum(content.size for content in contents) < NEGLIGIBLE:
            return
        cache = Cache(contents, self._memory)
        if not cache.fits():
            return
        self._cache = cache
        cache.publish()
        with ThreadPoolExecutor(THREADS) as threads:
            for source, offsets in plan.items():
                threads.submit(_copy, source, offsets, cache)


def _copy(source: SnapshotSource, offsets: Mapping[Content, int], cache: Cache) -> None:
    for content in sorted(offsets, key=offsets.__getitem__):
        source.read(offsets[content], cache.place_of(content))
        cache.mark(content)


def main() -> None:
    """Runs the program."""
    # The rank's connections would stay open for their peers after the rank has closed them.
    close_all_from(MEMORY_IN_PROGRAM + 1)
    # If the script's memory grows faster than this process looks, the kernel has to kill this one.
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    order = PrefetchOrder(*json.loads(sys.argv[1]))
    starter = psutil.Process(int(sys.argv[2]))
    memory = HostMemory(MEMORY_IN_PROGRAM)
    prefetch = Prefetch(order, memory)
    try:
        threading.Thread(target=prefetch.run, daemon=True).start()
        while prefetch.is_needed and not prefetch.is_in_the_way() and order.holds(memory) and starter.is_running():
            time.sleep(SHORTEST_LOOK)
    finally:
        # Python would wait for the transfers.
        os._exit(0)


if __name__ == "__main__":
    main()
