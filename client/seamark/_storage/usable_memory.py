"""A program that exits with 0 if the job of a new master may go on from this host's memory. It imports no torch.

The ranks prefer snapshots to checkpoints, so these snapshots must still be the newest state of their run.
"""

from __future__ import annotations

import sys
from collections.abc import Collection

from seamark._objects.locations import store_at
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.snapshot_places import InFolder, InStore
from seamark._storage.memory.description import Description, decode, is_complete
from seamark._storage.save_order import SaveOrder, use_access_of_ranks
from seamark._worker.host.host_memory import SAVE_ORDER, SNAPSHOT, HostMemory, host_memory


def is_usable(memory: HostMemory) -> bool:
    """Returns whether a job's memory has copies from another host, and no run in it has gone on without this host.

    Without such copies, only the emergency checkpoint can join this host's part with that of a preempted master.
    """
    trainings = memory.groups_with(SAVE_ORDER)
    has_copies = any(found.share is None for latest in trainings[-1:] for found in _snapshots_in(latest))
    return has_copies and all(map(_is_newest, trainings))


def _is_newest(training: HostMemory) -> bool:
    if (order := SaveOrder.read(training)) is None:
        return True
    # The new master would lack the run's record and files.
    if not order.is_shared:
        return False
    use_access_of_ranks(training)
    held = _snapshots_in(training)
    versions = {found.version for found in held}
    known = max(order.finished, order.on_disk, *(version.step for version in versions))
    try:
        store = store_at(order.directory)
        place = InStore(store, order.job) if store else InFolder(order.directory, order.job)
        place.check_owner()
        if any(needs_write(held, place.descriptions(version)) for version in versions):
            return False
        return all(file.step <= known for file in open_directory(order.directory).files())
    except OSError:
        return False


def needs_write(held: Collection[Description], stored: Collection[Description]) -> bool:
    """Returns whether an unfinished emergency checkpoint has a part that this host lacks.

    That part's host may be gone with its copy, so that only the rest of the write can bring the state together.
    """
    here = {(found.version, found.rank) for found in held}
    return not is_complete(stored) and any((found.version, found.rank) not in here for found in stored)


def _snapshots_in(training: HostMemory) -> list[Description]:
    return [*filter(None, map(decode, training.headers(SNAPSHOT)))]


if __name__ == "__main__":
    of_job = host_memory()
    sys.exit(0 if of_job and is_usable(of_job) else 1)
