"""Copies the tensors of a state into a slot, and computes their checksums.

The processor copies at once. A GPU computes the checksums between the two steps, and copies on a stream of its own,
during the next forward and backward pass. What these passes may change is copied before they begin.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import torch

from seamark._state.checksums import Content, content_of, content_of_sums, copy_and_hash, row_sums, rows_in
from seamark._state.encoding import bytes_of, dense
from seamark._storage.memory.slots import ELSEWHERE, SnapshotSlot


class Item(NamedTuple):
    """A tensor, its offset in the slot, and whether it stays as it is until the next step of an optimizer."""

    tensor: torch.Tensor
    offset: int
    is_stable: bool = False


class ChangedDuringCopy(Exception):
    """The script has written to a tensor that was taken for stable."""


class Copy:
    """A copy that has begun.

    Args:
        items: what to copy. Of a tensor that is `ELSEWHERE`, only the checksum is computed.
        slot: has room for them.
        is_checked: whether to find out if stable tensors change during the copy. A restore finds it in any case.
    """

    def __init__(self, items: Sequence[Item], slot: SnapshotSlot, *, is_checked: bool) -> None:
        self._contents: dict[int, Content] = {}
        on_gpus: dict[torch.device, dict[int, Item]] = {}
        address = slot.data(0, 1).data_ptr()
        for number, item in enumerate(items):
            if item.tensor.is_cuda and item.tensor.numel():
                on_gpus.setdefault(item.tensor.device, {})[number] = item
                continue
            tensor = dense(item.tensor.cpu())
            is_stored = item.offset != ELSEWHERE
            self._contents[number] = copy_and_hash(tensor, address + item.offset) if is_stored else content_of(tensor)
        if on_gpus:
            slot.pin(next(iter(on_gpus)))
        self._from_gpus = [_FromGpu(device, found, slot, is_checked) for device, found in on_gpus.items()]

    @property
    def is_overlapped(self) -> bool:
        """Whether `contents` has to wait for a GPU."""
        return bool(self._from_gpus)

    def contents(self) -> list[Content]:
        """Waits until the copy is complete, and returns the content of each item.

        Raises:
            ChangedDuringCopy: the slot may have other bytes than the checksums say.
        """
        for copy in self._from_gpus:
            self._contents |= copy.contents()
        return [self._contents[number] for number in range(len(self._contents))]

    def before_update(self) -> None:
        """Waits until the stable tensors may change. The GPUs go on with the work that they have."""
        for copy in self._from_gpus:
            copy.before_update()

    def gpu_seconds(self) -> float:
        """How long the copy has kept the GPUs from training, as far as that is known without waiting."""
        return max((copy.seconds() for copy in self._from_gpus), default=0.0)


class _FromGpu:
    """The part of a copy that one GPU makes.

    Each method makes this GPU the current one. In a new thread, and in a script that never calls ``set_device``, that
    is GPU 0, where CUDA would make a context of several hundred MB for each rank.
    """

    def __init__(self, device: torch.device, items: dict[int, Item], slot: SnapshotSlot, is_checked: bool) -> None:
        self._device = device
        self._needed: torch.cuda.Event | None = None
        stored = {number: item for number, item in items.items() if item.offset != ELSEWHERE}
        later = {number: item for number, item in stored.items() if item.is_stable}
        # The check needs the sums of the stable tensors in one piece, and small neighbours share their kernels.
        order = sorted(items, key=lambda number: (number not in later, items[number].tensor.nbytes))
        self._sizes = {number: items[number].tensor.nbytes for number in order}

        def sums(numbers: list[int]) -> torch.Tensor:
            return row_sums(items[number].tensor for number in numbers).to("cpu", non_blocking=True)

        def copy(item: Item) -> None:
            slot.data(item.offset, item.tensor.nbytes).copy_(bytes_of(dense(item.tensor)), non_blocking=True)

        with torch.cuda.device(device):
            training, side = torch.cuda.current_stream(), _side_stream(device)
            self._began = _event(training)
            self._sums = sums(order)
            for item in stored.values():
                if not item.is_stable:
                    copy(item)
            self._released = _event(training)
            side.wait_event(self._released)
            with torch.cuda.stream(side):
                for item in later.values():
                    # If the script frees this memory, no other tensor gets it before the copy has ended.
                    item.tensor.record_stream(side)
                    copy(item)
                self._sums_after = sums(order[: len(later)]) if is_checked and later else self._sums[:0]
            self._ended = _event(side)

    def contents(self) -> dict[int, Content]:
        with torch.cuda.device(self._device):
            self._ended.synchronize()
        if not torch.equal(self._sums_after, self._sums[: len(self._sums_after)]):
            raise ChangedDuringCopy
        by_item = zip(self._sizes.items(), self._sums.split(list(map(rows_in, self._sizes.values()))), strict=True)
        return {number: content_of_sums(size, sums) for (number, size), sums in by_item}

    def before_update(self) -> None:
        with torch.cuda.device(self._device):
            # A wait would invalidate the capture of a CUDA graph, which changes no tensor.
            if not torch.cuda.is_current_stream_capturing():
                self._needed = self._needed or _event(torch.cuda.current_stream())
                # The host waits rather than the stream, because an optimizer may have streams of its own.
                self._ended.synchronize()

    def seconds(self) -> float:
        with torch.cuda.device(self._device):
            if not self._ended.query():
                return 0.0
            waited = self._needed.elapsed_time(self._ended) if self._needed and self._needed.query() else 0.0
            return float(self._began.elapsed_time(self._released) + max(0.0, waited)) / 1_000


def _event(stream: torch.cuda.Stream) -> torch.cuda.Event:
    # A thread that waits for a blocking event sleeps. Otherwise it would spin.
    event = torch.cuda.Event(enable_timing=True, blocking=True)
    event.record(stream)
    return event


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)
