"""Finds out whether the hosts that stay have a whole snapshot, so that the others may leave without a checkpoint."""

from __future__ import annotations

from collections.abc import Iterable

from seamark._storage.memory.description import Description
from seamark._storage.memory.index import Wanted
from seamark._storage.memory.retention import Version
from seamark._storage.memory.sharing import own_host
from seamark._storage.memory.slots import slots_in
from seamark._torch.group import gather, own_rank
from seamark._worker.host.host_memory import HostMemory


def needed_by(description: Description) -> set[Wanted]:
    """Returns what a rank needs to restore its snapshot: the description, and all tensors, wherever they are stored."""
    contents = (content for entry in description.entries.values() for content in entry.contents)
    return {description.rank, *(content for content in contents if content.size)}


def offered_by(descriptions: Iterable[Description]) -> set[Wanted]:
    """Returns the descriptions and tensors that a host with these snapshots can give to others."""
    offered: set[Wanted] = set()
    for description in descriptions:
        offered.add(description.rank)
        offered.update(content for content, _ in description.stored())
    return offered


def is_on_staying_hosts(memory: HostMemory, version: Version, *, leaves: bool) -> bool:
    """Returns whether ``version`` can be restored without the hosts on which any rank ``leaves``. Collective."""
    leaving_hosts = set(gather(own_host() if leaves else None))
    slots = (slot for of_rank in slots_in(memory).values() for slot in of_rank)
    here = {slot.description.rank: slot.description for slot in slots if slot.description and slot.version == version}
    stays = own_host() not in leaving_hosts
    missing = set[Wanted]().union(*gather(set() if stays else needed_by(here[own_rank()])))
    offered = missing & offered_by(here.values()) if stays else set()
    return missing == set[Wanted]().union(*gather(offered))
