"""Gives a rank's restore the tensors that have arrived in its host's cache."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections.abc import Iterable, Iterator

import msgspec
import torch

from seamark._state.checksums import matches
from seamark._state.schema import Content
from seamark._storage.inbox import map_file, open_file_of
from seamark._storage.prefetch.cache import TABLE, CacheTable, layout
from seamark._storage.prefetch.order import stop_prefetch
from seamark._torch.group import barrier
from seamark._worker.host.host_memory import HostMemory

_caches: list[tuple[memoryview, dict[Content, tuple[int, int]]]] = []
"""The data and the layout of the cache, within `using_cache`."""


@contextlib.contextmanager
def using_cache(memory: HostMemory | None) -> Iterator[None]:
    """Stops the prefetch, and lets `prefetched` find what has arrived within the block. Collective."""
    memory = memory and memory.whole()
    try:
        for header in memory.headers(TABLE) if memory else ():
            _map_cache(msgspec.msgpack.decode(header, type=CacheTable))
        # The host's other ranks can open the cache only while the program runs.
        barrier()
        if memory:
            stop_prefetch(memory)
        yield
    finally:
        _caches.clear()


def _map_cache(table: CacheTable) -> None:
    if (descriptor := open_file_of(table.path, table.identity)) is not None:
        places, size = layout(table.contents)
        with contextlib.suppress(OSError):
            _caches.append((map_file(descriptor, 0, size, mmap.MAP_PRIVATE), places))
        os.close(descriptor)


def prefetched(contents: Iterable[Content]) -> dict[Content, torch.Tensor]:
    """Returns the bytes of those tensors that have arrived and match their checksums. They keep the cache alive."""
    found = {}
    for data, places in _caches:
        for content in places.keys() & contents:
            mark, start = places[content]
            tensor = torch.frombuffer(data, dtype=torch.uint8, count=content.size, offset=start)
            if data[mark] and matches(tensor, content):
                found[content] = tensor
    return found
