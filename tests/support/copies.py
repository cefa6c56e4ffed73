"""Copies of single tensors into a slot."""

from seamark._storage.memory.copying import Copy
from seamark._storage.memory.packing import Arrangement, Packed
from seamark._storage.memory.sharing import Role
from seamark._storage.memory.slots import Slots
from seamark._worker.host.host_memory import HostMemory


class Copier:
    """Has a slot for these tensors, numbered in this order. All, or the first so many, are searched for NaN."""

    def __init__(self, stable=(), changing=(), *, stores=True, searched=None):
        packed = Packed({"stable": list(stable), "changing": list(changing)})
        roles = dict.fromkeys(packed.keys(), Role(stores, stores))
        self.tensors = [*stable, *changing]
        self.arrangement = Arrangement(packed, roles, frozenset({"stable"}), range(searched or len(self.tensors)))
        slots = Slots(HostMemory.private(), 0)
        slots.gpu = self.arrangement.gpu
        self.slot = slots.take(self.arrangement.size, (), 1)

    def begin(self):
        return Copy(self.tensors, self.arrangement, self.slot)

    def data(self, number):
        return self.slot.data(self.arrangement.offsets[number], self.arrangement.sizes[number])
