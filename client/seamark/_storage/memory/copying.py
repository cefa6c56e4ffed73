"""Copies a state's tensors into a staging buffer, computes their checksums, and scans them for NaN and inf.

CPU tensors are copied before the step, as are GPU tensors that a forward or backward pass may modify. The remaining
*stable* GPU tensors are copied on a side stream, overlapped with the step, and the optimizer waits for that copy.
Checksums verify that they did not change.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
import xxhash

from seamark._state import checksums
from seamark._state.checksums import content_of_sums, hash_bytes, joined, memory_at, pieces, rows_in, sums_of_piece
from seamark._state.encoding import bytes_of, dense, is_dense
from seamark._state.finite import Scan, is_finite
from seamark._state.schema import Content
from seamark._storage.memory.description import ELSEWHERE
from seamark._storage.memory.packing import HOST, Arrangement, Keeping, Run
from seamark._storage.memory.slots import SnapshotSlot

MOST_PIECES = 160
"""The maximum number of chunks in which a GPU copies a state.

Each chunk takes four launches, and CUDA blocks the host once about 1,000 launches are queued on a stream.
"""


def gpu_piece_bytes(state_bytes: int) -> int:
    """The size of the pieces in which a GPU reads and copies a state."""
    return max(checksums.PIECE_BYTES, rows_in(state_bytes // MOST_PIECES) * checksums.ROW_BYTES)


@dataclass
class CopyResult:
    """The checksums and findings of a snapshot copy, by tensor index.

    Attributes:
        changed: the tensors that were modified during the copy. If there are any, the other fields are invalid.
    """

    contents: list[Content]
    not_finite: set[int] = field(default_factory=set)
    changed: set[int] = field(default_factory=set)


class Copy:
    """A copy of tensors into a staging buffer, which starts on construction.

    Args:
        tensors: what to copy.
        arrangement: the tensors' layout in the buffer.
        slot: the destination buffer.

    Attributes:
        is_overlapped: whether part of the copy runs asynchronously on a GPU, so that `finish` has work left.
    """

    def __init__(self, tensors: Sequence[torch.Tensor], arrangement: Arrangement, slot: SnapshotSlot) -> None:
        self._result = CopyResult([Content(0, 0)] * len(tensors))
        self._parts: list[_FromGpu] = []
        # The GPUs come first, so that they work while the host copies.
        for device in sorted({run.treatment.device for run in arrangement.runs}, reverse=True):
            runs = [run for run in arrangement.runs if run.treatment.device == device]
            shared = tensors, runs, arrangement, slot, self._result
            if device == HOST:
                _FromHost(*shared)
            else:
                self._parts.append(_FromGpu(*shared))
        self.is_overlapped = bool(self._parts)

    def before_update(self) -> None:
        """Blocks until the stable tensors are copied and may be modified. Already queued GPU work keeps running."""
        for part in self._parts:
            part.before_update()

    def finish(self) -> CopyResult:
        """Waits for the copy to complete and returns its result. Any thread may call it."""
        for part in reversed(self._parts):
            part.finish()
        return self._result


class _FromHost:
    """Copies the CPU tensors of a snapshot, synchronously in the constructor."""

    def __init__(
        self,
        tensors: Sequence[torch.Tensor],
        runs: Sequence[Run],
        arrangement: Arrangement,
        slot: SnapshotSlot,
        result: CopyResult,
    ) -> None:
        self._offsets, self._sizes = arrangement.offsets, arrangement.sizes
        self._address, self._result = slot.data(0, 1).data_ptr(), result
        for treatment, numbers in runs:
            if not treatment.is_bulk:
                self._copy_small(numbers, tensors, treatment.floats)
                continue
            for number in numbers:
                self._copy_large(number, dense(tensors[number].cpu()), treatment.floats)

    def _copy_small(self, numbers: list[int], tensors: Sequence[torch.Tensor], floats: torch.dtype | None) -> None:
        contents, sizes, data = self._result.contents, self._sizes, bytearray()
        for number in numbers:
            tensor = tensors[number]
            if not (tensor.is_cpu and is_dense(tensor)):
                tensor = dense(tensor.cpu())
            data += (memory := memory_at(tensor.data_ptr(), sizes[number]))
            contents[number] = Content(sizes[number], hash_bytes(memory))
        if (offset := self._offsets[numbers[0]]) != ELSEWHERE:
            memory_at(self._address + offset, len(data))[:] = data
        if floats and not is_finite(torch.frombuffer(data, dtype=floats)):
            self._result.not_finite |= Scan({number: tensors[number] for number in numbers}).found

    def _copy_large(self, number: int, tensor: torch.Tensor, floats: torch.dtype | None) -> None:
        """Copies and checksums a large CPU tensor, and checks it for NaN and inf.

        The tensor is processed in chunks so that the second and third passes hit the CPU cache.
        """
        checksum, offset = xxhash.xxh3_64(), self._offsets[number]
        for piece in bytes_of(tensor).split(checksums.HOST_PIECE_BYTES):
            if offset != ELSEWHERE:
                ctypes.memmove(self._address + offset, piece.data_ptr(), piece.nbytes)
                offset += piece.nbytes
            checksum.update(memory_at(piece.data_ptr(), piece.nbytes))
            if floats and not is_finite(piece.view(floats)):
                self._result.not_finite.add(number)
        self._result.contents[number] = Content(self._sizes[number], checksum.intdigest())


class _FromGpu:
    """Copies the tensors of a snapshot that are on one GPU.

    The training stream reads each tensor once for its checksum. A side stream concatenates the stable tensors into
    chunks and copies them. The kernels between two copies give the script's ``.item()`` calls a chance to run.

    Each method sets the current device. In a new thread, or in a script that never calls ``set_device``, it would be
    GPU 0, where CUDA would create a context of several hundred MB per rank.
    """

    def __init__(
        self,
        tensors: Sequence[torch.Tensor],
        runs: Sequence[Run],
        arrangement: Arrangement,
        slot: SnapshotSlot,
        result: CopyResult,
    ) -> None:
        self._device, self._runs = torch.device("cuda", runs[0].treatment.device), runs
        self._arrangement, self._slot, self._result = arrangement, slot, result
        self._piece_bytes = gpu_piece_bytes(arrangement.size)
        self._scans: list[Scan[int]] = []
        with torch.cuda.device(self._device):
            self._sums = [self._before_step(run, tensors) for run in runs]
            side = _side_stream(self._device)
            side.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(side):
                self._sums_of_copies = [self._beside_step(run, tensors, side) for run in runs]
            # A thread that waits for a blocking event sleeps. Otherwise it would spin.
            self._ended = torch.cuda.Event(blocking=True)
            self._ended.record(side)

    def _before_step(self, run: Run, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        if not run.treatment.is_stable:
            self._search(run, tensors)
        return self._read(run, tensors, joined, copies=not run.treatment.is_stable)

    def _beside_step(self, run: Run, tensors: Sequence[torch.Tensor], side: torch.cuda.Stream) -> torch.Tensor | None:
        if not run.treatment.is_stable:
            return None
        for number in run.numbers:
            # If the script frees this memory, no other tensor gets it before the copy has ended.
            tensors[number].record_stream(side)
        self._search(run, tensors)
        # These sums are those of the very bytes that go to the host. So they also show a change that is undone again.
        return None if run.treatment.keeping is Keeping.COMPARED else self._read(run, tensors, torch.cat, copies=True)

    def _search(self, run: Run, tensors: Sequence[torch.Tensor]) -> None:
        if run.treatment.floats:
            self._scans.append(Scan({number: tensors[number] for number in run.numbers}))

    def _read(
        self,
        run: Run,
        tensors: Sequence[torch.Tensor],
        join: Callable[[list[torch.Tensor]], torch.Tensor],
        *,
        copies: bool,
    ) -> torch.Tensor:
        """Checksums the tensors of ``run`` chunk by chunk, and copies them to the buffer if ``copies`` is set.

        Returns the row sums, whose transfer to the CPU may still be in flight.
        """
        sums, offset = [], self._arrangement.offsets[run.numbers[0]]
        for count, parts in enumerate(pieces((tensors[number] for number in run.numbers), self._piece_bytes)):
            piece = join(parts)
            if copies and offset != ELSEWHERE:
                self._slot.copy_from_gpu(offset + count * self._piece_bytes, piece)
            sums.append(sums_of_piece(piece))
            # So the next piece gets the same memory.
            del piece
        return joined(sums).to("cpu", non_blocking=True)

    def before_update(self) -> None:
        with torch.cuda.device(self._device):
            # The host waits rather than the stream, because an optimizer may have streams of its own.
            self._ended.synchronize()

    def finish(self) -> None:
        self.before_update()
        result, sizes = self._result, self._arrangement.sizes
        result.not_finite.update(*(scan.result() for scan in self._scans))
        for (_, numbers), sums, of_copies in zip(self._runs, self._sums, self._sums_of_copies, strict=True):
            rows = [rows_in(sizes[number]) for number in numbers]
            for number, own in zip(numbers, sums.split(rows), strict=True):
                result.contents[number] = content_of_sums(sizes[number], own)
            if of_copies is not None and not torch.equal(sums, of_copies):
                result.changed.update(itertools.compress(numbers, map(torch.any, (sums != of_copies).split(rows))))


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)
