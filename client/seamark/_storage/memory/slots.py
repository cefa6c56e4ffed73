"""Staging buffers (*slots*) in host memory, each of which holds one snapshot.

The tensors are stored as the data of an area, and the `Description` as its header. The header is cleared before the
data is written and is written last, so a buffer holds either a complete snapshot or none.

Allocating new pages takes about one second per GB, so a thread preallocates large buffers, and they are reused.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection

import torch

from seamark._base.free_memory import free_bytes
from seamark._storage.memory.budget import NEGLIGIBLE
from seamark._storage.memory.description import Description, decode
from seamark._storage.memory.retention import Version
from seamark._torch.background import Background
from seamark._torch.gpu import allow_calls_during_capture
from seamark._worker.host.host_memory import SNAPSHOT, Area, HostMemory

SPARE = 1 / 64
"""The fraction of extra capacity in a staging buffer, for state such as a history that grows at every step."""
ALLOCATED_AT_ONCE = 2 << 20
"""Bytes allocated per call. During the call, training can't get new memory from the kernel."""
PINNED_AT_ONCE = 256 << 20
"""Bytes pinned per call. During the call, training can't launch kernels."""
REST_FACTOR = 3
"""The pause after pinning a chunk, as a multiple of the time it took.

The driver holds a host-wide lock while pinning, so only the buffer for the next snapshot is pinned without pauses.
"""
LEFT_TO_PIN = 1 << 30
"""The bytes that the script must still be able to pin after a buffer is pinned, or that buffer's size if it is less."""
_FOR_ALL_GPUS = 1  # cudaHostRegisterPortable


class SnapshotSlot:
    """A staging buffer that holds one snapshot.

    Attributes:
        description: the description of the buffer's snapshot, as this process last read or wrote it.
        ready: the bytes that this process can write without waiting for pages.
    """

    def __init__(self, area: Area) -> None:
        self._area = area
        self._mapping: mmap.mmap | None = None
        self._unpin: weakref.finalize[..., SnapshotSlot] | None = None
        self.description = decode(area.read_header())
        self.ready = 0

    @property
    def version(self) -> Version | None:
        """The version of the snapshot in this staging buffer, or None if it holds no snapshot."""
        return self.description.version if self.description else None

    @property
    def capacity(self) -> int:
        """The allocated size of the staging buffer in bytes."""
        return self._area.allocated()

    @property
    def is_being_saved(self) -> bool:
        """Whether the emergency checkpoint writer is reading this buffer."""
        return self._area.is_held()

    def clear(self) -> None:
        """Drops the snapshot. The memory stays, because filling new pages takes several times as long."""
        self.description = None
        self._area.write_header(b"")

    def is_ready(self, size: int, gpu: torch.device | None) -> bool:
        """Returns whether the buffer has room for ``size`` bytes and, if ``gpu`` is given, needs no pinning."""
        return self.ready > size and (gpu is None or self._unpin is not None)

    def grow(
        self,
        size: int,
        gpu: torch.device | None,
        is_over: Callable[[], bool] = bool,
        rest: Callable[[float], object] = bool,
    ) -> str:
        """Enlarges the buffer to hold ``size`` bytes, and pins it if ``gpu`` is given. Its snapshot is preserved.

        ``rest`` is called after each pinned chunk, with the seconds for which the driver should be left to others.

        Returns:
            CUDA's reason if it has refused to pin, and otherwise an empty string. The buffer is ready in both cases.

        Raises:
            OSError: the host has too little memory.
        """
        if self.is_ready(size, gpu):
            return ""
        self.ready = 0
        wanted = max(-(-(int(size * (1 + SPARE)) + 1) // mmap.PAGESIZE) * mmap.PAGESIZE, self.capacity)
        mapping = self._area.map(wanted)
        for start in range(0, wanted, ALLOCATED_AT_ONCE):
            # A later training frees the areas of this one.
            if is_over() or (start and not self.capacity) or not threading.main_thread().is_alive():
                raise OSError(errno.ECANCELED, "the training has ended")
            # The other ranks of the host take their memory at the same time.
            if start % (32 * ALLOCATED_AT_ONCE) == 0 and wanted - self.capacity > free_bytes() * 3 // 4:
                raise OSError(errno.ENOMEM, "too little memory is free")
            self._area.allocate(mapping, start, min(ALLOCATED_AT_ONCE, wanted - start))
        self._replace_mapping(mapping)
        refusal = "" if gpu is None else self._pin(gpu, wanted, rest)
        self.ready = wanted
        return refusal

    def publish(self, description: Description) -> None:
        """Writes the description to the buffer's header, which makes the snapshot valid."""
        self._area.write_header(description.encode())
        self.description = description

    def free(self) -> None:
        """Drops the snapshot, and gives its memory back."""
        self.description, self.ready = None, 0
        self._replace_mapping(None)
        self._area.free()

    def data(self, offset: int, size: int) -> torch.Tensor:
        """Returns ``size`` bytes of the staging buffer at ``offset``, as a tensor with its own storage object."""
        if not size:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        if self._mapping is None:
            assert self.description is not None
            self._mapping = self._area.map(self.description.size)
        return torch.frombuffer(self._mapping, dtype=torch.uint8, count=size, offset=offset)

    def for_reading(self) -> memoryview:
        """Returns a copy-on-write view of the snapshot's data, so writes to it can't corrupt the buffer."""
        assert self.description is not None
        return memoryview(self._area.map(self.description.size, is_private=True))

    def copy_from_gpu(self, offset: int, data: torch.Tensor) -> None:
        """Enqueues a non-blocking copy of ``data`` into the buffer at ``offset``, on the current stream."""
        while len(data):
            # CUDA refuses a copy that reaches from one pinned piece into the next.
            size = min(len(data), PINNED_AT_ONCE - offset % PINNED_AT_ONCE)
            self.data(offset, size).copy_(data[:size], non_blocking=True)
            offset, data = offset + size, data[size:]

    def unpin(self) -> None:
        """Unpins the buffer, which keeps its snapshot. Copies from a GPU then block the CPU."""
        if self._unpin is not None:
            self._unpin()
        self._unpin = None

    def _pin(self, gpu: torch.device, size: int, rest: Callable[[float], object]) -> str:
        """Pins the buffer, so that copies from the GPU are asynchronous. Returns CUDA's reason if it refuses."""
        pinned: list[int] = []
        self._unpin = weakref.finalize(self, _unpin, gpu, pinned, os.getpid(), self._mapping)
        self._unpin.atexit = False
        refusal = _pin(gpu, self.data(0, size), pinned, rest)
        if not refusal and size >= NEGLIGIBLE:
            refusal = self._probe_pinning(gpu, min(size, LEFT_TO_PIN), rest)
        if refusal:
            self.unpin()
        return refusal

    def _probe_pinning(self, gpu: torch.device, size: int, rest: Callable[[float], object]) -> str:
        """Returns CUDA's reason if it would refuse to pin ``size`` further bytes, as it may under WSL 2.

        A second mapping of the buffer's own pages is pinned for a moment, so the probe needs no memory.
        """
        mapping, pinned = self._area.map(size), list[int]()
        refusal = _pin(gpu, torch.frombuffer(mapping, dtype=torch.uint8), pinned, rest)
        _unpin(gpu, pinned, os.getpid(), mapping)
        return refusal if "out of memory" in refusal else ""

    def _replace_mapping(self, mapping: mmap.mmap | None) -> None:
        self.unpin()
        self._mapping = mapping


def _pin(gpu: torch.device, data: torch.Tensor, pinned: list[int], rest: Callable[[float], object]) -> str:
    """Pins ``data`` in chunks, whose addresses it adds to ``pinned``. Returns CUDA's reason if it refuses one."""
    for piece in data.split(PINNED_AT_ONCE):
        began = time.monotonic()
        if refusal := _call_cuda(gpu, "cudaHostRegister", piece.data_ptr(), len(piece), _FOR_ALL_GPUS):
            return refusal
        pinned.append(piece.data_ptr())
        rest(REST_FACTOR * (time.monotonic() - began))
    return ""


def _unpin(gpu: torch.device, addresses: list[int], pid: int, _: mmap.mmap | None) -> None:
    """Unpins a buffer's chunks. The mapping is passed only to keep it alive until CUDA has released it."""
    # A forked process, such as a DataLoader's worker, may collect the slot as garbage, and can't use CUDA.
    for address in addresses if pid == os.getpid() else ():
        _call_cuda(gpu, "cudaHostUnregister", address)


def _call_cuda(gpu: torch.device, function: str, *arguments: int) -> str:
    """Calls a CUDA runtime function. Returns its error message, or an empty string on success."""
    runtime = torch.cuda.cudart()
    with torch.cuda.device(gpu):
        if not int(error := getattr(runtime, function)(*arguments)):
            return ""
        # CUDA keeps the error, and torch raises it after the next kernel. That must not be one of the script.
        with contextlib.suppress(RuntimeError):
            torch.ones(1, device=gpu)
    return str(runtime.cudaGetErrorString(error))


class Slots:
    """The pool of staging buffers for one rank's snapshots on one host.

    The rank fills them itself or, on another host, the rank that receives its copies does.

    Args:
        thread: the background thread that `make_ahead` uses.
        is_over: whether a fault has given the slots to a new attempt, which stops that thread.

    Attributes:
        pin_refusal: CUDA's reason, once it has refused to pin a buffer.
    """

    def __init__(
        self, memory: HostMemory, rank: int, thread: Background[None] | None = None, is_over: Callable[[], bool] = bool
    ) -> None:
        self._memory, self._thread, self._is_over = memory, thread, is_over
        self._prefix = f"{SNAPSHOT}{rank} "
        self._slots = [SnapshotSlot(area) for area in memory.areas(self._prefix).values()]
        self._growing: list[SnapshotSlot] = []
        """The staging buffers that are being enlarged, which the background thread owns meanwhile."""
        self._error: OSError | None = None
        self._is_awaited = False
        self._gpu: torch.device | None = None
        self._pins, self.pin_refusal = True, ""

    @property
    def gpu(self) -> torch.device | None:
        """The GPU for which the buffers are pinned, if any."""
        return self._gpu if self._pins else None

    @gpu.setter
    def gpu(self, device: torch.device | None) -> None:
        self._gpu = device

    def stop_pinning(self) -> None:
        """Unpins the buffers, and pins no further one. No copy from a GPU may be running."""
        self._pins = False
        for slot in self._slots:
            if slot not in self._growing:
                slot.unpin()

    def _note(self, refusal: str) -> None:
        if refusal:
            self._pins, self.pin_refusal = False, refusal

    @property
    def are_being_made(self) -> bool:
        """Whether the background thread is allocating or pinning buffers."""
        return self._thread is not None and self._thread.is_busy

    def make_ahead(self, size: int, kept: Collection[Version], count: int) -> None:
        """Starts preallocating ``count`` buffers in the background, unless that is already in progress.

        Raises the OSError of the previous preallocation, if it failed.
        """
        assert self._thread is not None
        if self.are_being_made:
            return
        error, self._error = self._error, None
        if error:
            raise error
        self._add_up_to(count)
        used = sorted(self._slots, key=lambda slot: (slot.version not in kept, -slot.capacity))[:count]
        missing = (slot for slot in used if not slot.is_ready(size, self.gpu))
        self._growing = sorted(missing, key=lambda slot: slot.version in kept)
        if self._growing:
            self._thread.start(lambda: self._grow_all(size))

    def _grow_all(self, size: int) -> None:
        allow_calls_during_capture()
        rest: Callable[[float], object] = bool
        try:
            while self._growing:
                self._note(self._growing[0].grow(size, self.gpu, self._is_over, rest))
                self._growing, rest = self._growing[1:], lambda seconds: time.sleep(0 if self._is_awaited else seconds)
        except OSError as error:
            self._error, self._growing = error, []

    def take(self, size: int, kept: Collection[Version], most: int, *, waits: bool = True) -> SnapshotSlot | None:
        """Returns a cleared buffer with room for ``size`` bytes. Raises an OSError if the host has too little memory.

        Returns:
            None if ``most`` slots have kept snapshots, or if none is ready and the caller does not wait.
        """
        if self.count(kept) >= most:
            return None
        ready = (slot for slot in self._free(kept) if slot not in self._growing and slot.is_ready(size, self.gpu))
        if not (slot := next(ready, None)):
            if not waits:
                return None
            self._wait()
            self._add_up_to(self.count(kept) + 1)
            if not (slot := next(iter(self._free(kept)), None)):
                return None
            self._note(slot.grow(size, self.gpu))
        slot.clear()
        # The writer holds a slot before it reads the header. So it finds no snapshot there, or is seen here.
        return None if slot.is_being_saved else slot

    def largest(self) -> int:
        """Returns the size in bytes of the largest snapshot in the pool."""
        return max((slot.description.size for slot in self._slots if slot.description), default=0)

    def having(self, version: Version) -> SnapshotSlot:
        """Returns the buffer that holds the snapshot ``version``."""
        return next(slot for slot in self._slots if slot.version == version)

    def drop(self, version: Version) -> None:
        """Clears the buffer that holds the snapshot ``version``, if any."""
        for slot in self._slots:
            if slot.version == version:
                slot.clear()

    def count(self, kept: Collection[Version]) -> int:
        """Returns how many buffers hold one of the ``kept`` snapshots."""
        return sum(slot.version in kept for slot in self._slots)

    def count_ready(self, size: int, kept: Collection[Version]) -> int:
        """Returns how many buffers hold one of the ``kept`` snapshots or have room for ``size`` bytes."""
        return sum(slot.version in kept or slot.capacity > size for slot in self._slots)

    def count_allocated(self) -> int:
        """Returns how many buffers take memory."""
        return sum(slot.capacity > 0 for slot in self._slots)

    def shrink(self, kept: Collection[Version], most: int) -> None:
        """Frees buffers that hold none of the ``kept`` snapshots, until ``most`` buffers remain."""
        for slot in self._free(kept)[max(most - self.count(kept), 0) :]:
            if slot.capacity and slot not in self._growing:
                slot.free()

    def _free(self, kept: Collection[Version]) -> list[SnapshotSlot]:
        """Returns the buffers that may be overwritten, largest first."""
        free = (slot for slot in self._slots if slot.version not in kept and not slot.is_being_saved)
        return sorted(free, key=lambda slot: -slot.capacity)

    def _add_up_to(self, count: int) -> None:
        for number in range(len(self._slots), count):
            self._slots.append(SnapshotSlot(self._memory.area(f"{self._prefix}{number}")))

    def _wait(self) -> None:
        if self._thread:
            self._is_awaited = True
            self._thread.result()
            self._is_awaited = False


def slots_in(memory: HostMemory) -> dict[int, list[SnapshotSlot]]:
    """Returns all of a run's staging buffers on this host, by rank."""
    found: dict[int, list[SnapshotSlot]] = {}
    for name, area in memory.areas(SNAPSHOT).items():
        found.setdefault(int(name.split()[1]), []).append(SnapshotSlot(area))
    return found
