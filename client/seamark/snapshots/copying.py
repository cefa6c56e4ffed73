"""Copies the tensors of a state into a slot, and computes their checksums.

The processor copies at once. A GPU computes the checksums between the two steps, and copies on a stream of its own,
during the next forward and backward pass. What these passes may change is copied before they begin.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import torch

from seamark.snapshots.checksums import Content, bytes_of, content_of, content_of_sums, copy_and_hash, dense, row_sums
from seamark.snapshots.slots import ELSEWHERE, Slot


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

    def __init__(self, items: Sequence[Item], slot: Slot, *, is_checked: bool) -> None:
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
            slot.pin()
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
        """Notes that the GPUs' present streams need the stable tensors from now on."""
        for copy in self._from_gpus:
            copy.before_update()

    def gpu_seconds(self) -> float:
        """How long the copy has kept the GPUs from training, as far as that is known without waiting."""
        return max((copy.seconds() for copy in self._from_gpus), default=0.0)


class _FromGpu:
    """The part of a copy that one GPU makes."""

    def __init__(self, device: torch.device, items: dict[int, Item], slot: Slot, is_checked: bool) -> None:
        self._device = device
        self._needed: torch.cuda.Event | None = None
        training, side = torch.cuda.current_stream(device), _side_stream(device)
        self._began = _event(training)
        # These references keep the allocator from giving the memory to other tensors while the side stream reads it.
        self._data = {number: bytes_of(dense(item.tensor)) for number, item in items.items()}
        sums = {number: row_sums(data) for number, data in self._data.items()}
        self._rows = [len(rows) for rows in sums.values()]
        self._on_gpu = torch.cat(list(sums.values()))
        stored = {number: item for number, item in items.items() if item.offset != ELSEWHERE}

        def copy(*, stable: bool) -> None:
            for number, item in stored.items():
                if item.is_stable == stable:
                    slot.data(item.offset, item.tensor.nbytes).copy_(self._data[number], non_blocking=True)

        copy(stable=False)
        self._released = _event(training)
        side.wait_event(self._released)
        with torch.cuda.stream(side):
            copy(stable=True)
            self._sums = self._on_gpu.to("cpu", non_blocking=True)
            checked = [number for number, item in stored.items() if is_checked and item.is_stable]
            self._before = [sums[number] for number in checked]
            self._is_same = None
            if checked:
                after = torch.cat([row_sums(self._data[number]) for number in checked])
                self._is_same = (after == torch.cat(self._before)).all().to("cpu", non_blocking=True)
        self._ended = _event(side)

    def contents(self) -> dict[int, Content]:
        self._ended.synchronize()
        sizes = {number: len(data) for number, data in self._data.items()}
        self._data, self._before = {}, []
        if self._is_same is not None and not self._is_same:
            raise ChangedDuringCopy
        by_item = zip(sizes.items(), self._sums.split(self._rows), strict=True)
        return {number: content_of_sums(size, sums) for (number, size), sums in by_item}

    def before_update(self) -> None:
        if self._needed is None:
            self._needed = _event(torch.cuda.current_stream(self._device))

    def seconds(self) -> float:
        if not self._ended.query():
            return 0.0
        waited = self._needed.elapsed_time(self._ended) if self._needed is not None and self._needed.query() else 0.0
        return float(self._began.elapsed_time(self._released) + max(0.0, waited)) / 1_000


def _event(stream: torch.cuda.Stream) -> torch.cuda.Event:
    # A thread that waits for a blocking event sleeps. Otherwise it would spin.
    event = torch.cuda.Event(enable_timing=True, blocking=True)
    event.record(stream)
    return event


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)
