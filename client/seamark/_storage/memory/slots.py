"""A snapshot in the host's memory: its tensors are the data of an area, and its `Description` is the area's header.

The header is emptied before the data is written, and is written last. So a slot has a whole snapshot or none.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import weakref
from collections.abc import Collection

import msgspec
import torch
import xxhash

from seamark._state.checksums import Content
from seamark._state.layout import Fingerprint
from seamark._state.schema import Shard
from seamark._storage.memory.limits import free_bytes
from seamark._storage.memory.retention import Version
from seamark._worker.host_memory import Area, HostMemory
from seamark._worker.notices import tell_user

PREFIX = "snapshot "
ELSEWHERE = -1
"""The offset of a tensor that another rank has stored."""
_FOR_ALL_GPUS = 1  # cudaHostRegisterPortable


class Entry(msgspec.Struct, array_like=True):
    """One object of a state: its skeleton (``_state/encoding.py``), and its tensors with their offsets."""

    skeleton: bytes
    contents: list[Content]
    offsets: list[int]

    def fingerprint(self) -> Fingerprint:
        """Equal for equal objects."""
        size = len(self.skeleton) + sum(content.size for content in self.contents)
        return Fingerprint(size, xxhash.xxh3_64_intdigest(msgspec.msgpack.encode((self.skeleton, self.contents))))


class Description(msgspec.Struct, array_like=True):
    """The snapshot of one rank.

    Attributes:
        shard: the rank's part of the model.
        entries: by the keys of the packed state.
        size: the bytes of data in the slot.
        mirrored: the first bytes of these, which a copy on another host has.
    """

    version: Version
    rank: int
    shard: Shard
    entries: dict[str, Entry]
    size: int
    mirrored: int

    def encode(self) -> bytes:
        """As the header of a slot."""
        return msgspec.msgpack.encode(self)


def decode(header: bytes) -> Description | None:
    """The description in a header; None if it has none."""
    try:
        return msgspec.msgpack.decode(header, type=Description)
    except msgspec.DecodeError:
        return None


class SnapshotSlot:
    """Room for one snapshot.

    Attributes:
        description: of the snapshot in it, as this process has read or written it.
    """

    def __init__(self, area: Area) -> None:
        self._area = area
        self._mapping: mmap.mmap | None = None
        self._unpin: weakref.finalize[..., SnapshotSlot] | None = None
        self.description = decode(area.read_header())

    @property
    def version(self) -> Version | None:
        """That of the snapshot in it."""
        return self.description.version if self.description else None

    @property
    def capacity(self) -> int:
        """The bytes that it has for data."""
        return self._area.allocated()

    def clear(self) -> None:
        """Drops the snapshot. The memory stays, because filling new pages takes several times as long."""
        self.description = None
        self._area.write_header(b"")

    def prepare(self, size: int) -> None:
        """Clears the slot, and gives it room for so many bytes.

        Raises:
            OSError: the host has too little memory.
        """
        self.clear()
        mapped = len(self._mapping) if self._mapping else 0
        # With some room to spare, because a history grows in each step.
        wanted = -(-(size + size // 64 + 1) // mmap.PAGESIZE) * mmap.PAGESIZE
        if not size <= mapped <= wanted + size // 16 or not mapped:
            if wanted - self.capacity > free_bytes() * 3 // 4:
                raise OSError(errno.ENOMEM, "too little memory is free")
            self._unmap()
            self._area.allocate(wanted)
            self._mapping = self._area.map(wanted)

    def publish(self, description: Description) -> None:
        """Makes the snapshot valid."""
        self._area.write_header(description.encode())
        self.description = description

    def free(self) -> None:
        """Drops the snapshot, and gives its memory back."""
        self.description = None
        self._unmap()
        self._area.free()

    def data(self, offset: int, size: int) -> torch.Tensor:
        """These bytes of the slot, as a tensor with a storage of its own."""
        if not size:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        if self._mapping is None:
            assert self.description is not None
            self._mapping = self._area.map(self.description.size)
        return torch.frombuffer(self._mapping, dtype=torch.uint8, count=size, offset=offset)

    def pin(self, gpu: torch.device) -> None:
        """Lets GPUs copy into the slot while the processor goes on. If CUDA refuses, the processor waits instead."""
        if self._unpin is None and self._mapping is not None:
            address = self.data(0, 1).data_ptr()
            if refusal := _call_cuda(gpu, "cudaHostRegister", address, len(self._mapping), _FOR_ALL_GPUS):
                tell_user(f"CUDA can't pin the memory of the snapshots ({refusal}), so the training waits for each one")
            self._unpin = weakref.finalize(self, _unpin, gpu, 0 if refusal else address, os.getpid(), self._mapping)
            self._unpin.atexit = False

    def _unmap(self) -> None:
        if self._unpin is not None:
            self._unpin()
        self._mapping = self._unpin = None


def _unpin(gpu: torch.device, address: int, pid: int, _: mmap.mmap) -> None:
    """The mapping is an argument so that it lives until CUDA has let go of it."""
    # A forked process, such as a DataLoader's worker, may collect the slot as garbage, and can't use CUDA.
    if address and pid == os.getpid():
        _call_cuda(gpu, "cudaHostUnregister", address)


def _call_cuda(gpu: torch.device, function: str, *arguments: int) -> str:
    """Returns the error of this function of CUDA's runtime; empty if there is none."""
    runtime = torch.cuda.cudart()
    with torch.cuda.device(gpu):
        if not int(error := getattr(runtime, function)(*arguments)):
            return ""
        # CUDA keeps the error, and torch raises it after the next kernel. That must not be one of the script.
        with contextlib.suppress(RuntimeError):
            torch.ones(1, device=gpu)
    return str(runtime.cudaGetErrorString(error))


class Slots:
    """The slots for one rank in a host's memory. The rank itself fills them, or on another host its receiver."""

    def __init__(self, memory: HostMemory, rank: int) -> None:
        self._memory = memory
        self._prefix = f"{PREFIX}{rank} "
        self._slots = [SnapshotSlot(area) for area in memory.areas(self._prefix).values()]

    def take(self, size: int, kept: Collection[Version], most: int) -> SnapshotSlot | None:
        """A cleared slot of this size; None if `most` slots have kept snapshots. Raises as `SnapshotSlot.prepare`."""
        free = [slot for slot in self._slots if slot.version not in kept]
        if len(self._slots) - len(free) >= most:
            return None
        if not free:
            free = [SnapshotSlot(self._memory.area(f"{self._prefix}{len(self._slots)}"))]
            self._slots += free
        slot = max(free, key=lambda slot: slot.capacity)
        slot.prepare(size)
        return slot

    def having(self, version: Version) -> SnapshotSlot:
        """The slot with this snapshot."""
        return next(slot for slot in self._slots if slot.version == version)

    def drop(self, version: Version) -> None:
        """Clears the slot with this snapshot, if there is one."""
        for slot in self._slots:
            if slot.version == version:
                slot.clear()

    def count(self, kept: Collection[Version]) -> int:
        """How many have a snapshot that is kept."""
        return sum(slot.version in kept for slot in self._slots)

    def shrink(self, kept: Collection[Version], spare: int) -> None:
        """Frees the slots without a kept snapshot, but for so many."""
        free = sorted((slot for slot in self._slots if slot.version not in kept), key=lambda slot: -slot.capacity)
        for slot in free[spare:]:
            slot.free()


def slots_in(memory: HostMemory) -> dict[int, list[SnapshotSlot]]:
    """By rank, all slots of a training on this host."""
    found: dict[int, list[SnapshotSlot]] = {}
    for name, area in memory.areas(PREFIX).items():
        found.setdefault(int(name.split()[1]), []).append(SnapshotSlot(area))
    return found
