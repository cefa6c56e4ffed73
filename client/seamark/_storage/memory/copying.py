"""Copies a state's tensors into a staging buffer, computes their checksums, and scans them for NaN and inf.

CPU tensors are copied before the step, and the copies of large ones are checksummed and scanned during the step.

GPU tensors that a forward or backward pass may modify are copied before the step too. The remaining *stable* GPU
tensors are copied on a side stream, overlapped with the step, and the optimizer waits for that copy. Checksums verify
that they did not change. If the GPU has no memory for this, the host does all the work before the step.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
import xxhash

from seamark._failures.cuda import is_out_of_memory
from seamark._state import checksums
from seamark._state.checksums import (
    content_of_sums,
    hash_bytes,
    joined,
    memory_at,
    pieces,
    row_sums,
    rows_in,
    sums_of_piece,
)
from seamark._state.encoding import bytes_of, dense, host_pieces, is_dense
from seamark._state.finite import Scan, is_finite
from seamark._state.schema import Content
from seamark._storage.memory.description import ELSEWHERE
from seamark._storage.memory.packing import HOST, Arrangement, Keeping, Run
from seamark._storage.memory.slots import SnapshotSlot
from seamark._worker.connection.notices import tell_user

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
        is_overlapped: whether `finish` has work left, which may run during the step.
        is_checked_later: whether part of that work is the CPU's, rather than a wait for a GPU.
    """

    def __init__(self, tensors: Sequence[torch.Tensor], arrangement: Arrangement, slot: SnapshotSlot) -> None:
        self._result = CopyResult([Content(0, 0)] * len(tensors))
        self._parts: list[_FromGpu] = []
        self._from_host: _FromHost | None = None
        # The GPUs come first, so that they work while the host copies.
        for device in sorted({run.treatment.device for run in arrangement.runs}, reverse=True):
            runs = [run for run in arrangement.runs if run.treatment.device == device]
            shared = tensors, runs, arrangement, slot, self._result
            if device == HOST:
                self._from_host = _FromHost(*shared)
                continue
            try:
                self._parts.append(_FromGpu(*shared))
                continue
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
            _copy_from_full_gpu(*shared)
        self.is_checked_later = bool(self._from_host and self._from_host.unchecked)
        self.is_overlapped = bool(self._parts) or self.is_checked_later

    def before_update(self) -> None:
        """Blocks until the stable tensors are copied and may be modified. Already queued GPU work keeps running."""
        for part in self._parts:
            part.before_update()

    def finish(self) -> CopyResult:
        """Waits for the copy to complete and returns its result. Any thread may call it."""
        if self._from_host:
            self._from_host.finish()
        for part in reversed(self._parts):
            part.finish()
        return self._result


class _FromHost:
    """Copies the CPU tensors of a snapshot, synchronously in the constructor.

    Attributes:
        unchecked: what `finish` has to check: a large tensor's index, its copy, and its dtype if it is scanned.
    """

    def __init__(
        self,
        tensors: Sequence[torch.Tensor],
        runs: Sequence[Run],
        arrangement: Arrangement,
        slot: SnapshotSlot,
        result: CopyResult,
    ) -> None:
        self._offsets, self._sizes = arrangement.offsets, arrangement.sizes
        self._slot, self._address, self._result = slot, slot.data(0, 1).data_ptr(), result
        self.unchecked: list[tuple[int, torch.Tensor, torch.dtype | None]] = []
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
        if (offset := self._offsets[number]) == ELSEWHERE:
            # Another rank copies this tensor, and the step will change it. A check takes less time than a copy.
            self._check(number, bytes_of(tensor), floats)
        else:
            ctypes.memmove(self._address + offset, tensor.data_ptr(), tensor.nbytes)
            self.unchecked.append((number, self._slot.data(offset, tensor.nbytes), floats))

    def finish(self) -> None:
        unchecked, self.unchecked = self.unchecked, []
        for each in unchecked:
            self._check(*each)

    def _check(self, number: int, data: torch.Tensor, floats: torch.dtype | None) -> None:
        """Checksums a tensor's bytes and scans them, in chunks so that the second pass hits the CPU cache."""
        checksum = xxhash.xxh3_64()
        for piece in data.split(checksums.HOST_PIECE_BYTES):
            checksum.update(memory_at(piece.data_ptr(), piece.nbytes))
            if floats and not is_finite(piece.view(floats)):
                self._result.not_finite.add(number)
        self._result.contents[number] = Content(self._sizes[number], checksum.intdigest())


def _copy_from_full_gpu(
    tensors: Sequence[torch.Tensor],
    runs: Sequence[Run],
    arrangement: Arrangement,
    slot: SnapshotSlot,
    result: CopyResult,
) -> None:
    """Copies the tensors of one GPU synchronously and without GPU memory, with the same result as `_FromGpu`."""
    tell_user(
        "a GPU has too little free memory to copy a snapshot during the step, or CUDA can't pin any more. Such "
        "snapshots block the training while the CPU copies and checks them, and become rarer"
    )
    # The attempt that has run out of memory may still be writing to the buffer.
    torch.cuda.synchronize(runs[0].treatment.device)
    for treatment, numbers in runs:
        for number in numbers:
            sums, offset = [], arrangement.offsets[number]
            for count, piece in enumerate(host_pieces(tensors[number], checksums.PIECE_BYTES)):
                if offset != ELSEWHERE:
                    slot.data(offset + count * checksums.PIECE_BYTES, len(piece)).copy_(piece)
                sums.append(row_sums(piece))
                if treatment.floats and not is_finite(piece.view(treatment.floats)):
                    result.not_finite.add(number)
            result.contents[number] = content_of_sums(arrangement.sizes[number], torch.cat(sums))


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
