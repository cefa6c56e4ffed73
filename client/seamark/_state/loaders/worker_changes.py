"""Saves and restores what a DataLoader worker has changed in its copy of the dataset, like the loop's variables."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from seamark._base.allowance import Allowance
from seamark._base.free_memory import total_bytes
from seamark._base.user_code import is_users_class
from seamark._state.encoding import NotCopied, from_bytes, to_bytes
from seamark._state.loaders.drift import signature_of
from seamark._state.variables.baseline import Baseline, shown
from seamark._state.variables.reader import VariableReader
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.watches import SMALL_BYTES, LongWatch
from seamark._state.variables.writer import Others, VariableWriter
from seamark._state.withheld import note_secrets_of_job

MEMORY_SHARE = 0.05
"""The share of a host's memory that the changes of all its workers may take. Each rank has several copies of them."""
TIME_SHARE = 0.05
FREE_SECONDS = 0.2
"""Packing the changes may take this much CPU time, or `TIME_SHARE` of the time since they were last packed."""
READ_BYTES = 16 << 20
"""The size up to which the arrays of a dataset that looks changed are read in each epoch."""
READING_SHARE, READING_AT_ONCE = 0.005, 2.0
"""The share of the time, and the seconds at once, in which a worker reads all of its data to find other changes."""
READ_ITEMS = 1_024
"""The number of a long container's items that are read. Reading objects makes a forked process copy their memory."""

_NO_OTHERS = Others(is_kept=lambda _: False, parameter_like=lambda _: None, position_of=lambda _: None)


class WorkerChanges:
    """The changes in a worker's objects since this one was created.

    Args:
        parts: the dataset and the collate function, by name.
        saved_apart: the ids of the RNGs whose states each batch reports.
    """

    def __init__(self, parts: Mapping[str, object], saved_apart: Collection[int]) -> None:
        # A worker that is no fork of its rank has not inherited them.
        note_secrets_of_job()
        self._parts = list(parts.values())
        self._first = signature_of(self._parts)
        self._baseline = Baseline(Scopes(has_loop=False), parts, lambda x: id(x) in saved_apart or _is_left_alone(x))
        # The training process has these too, and saves them itself.
        shared = [id(tensor) for _, tensor in self._baseline.things(torch.Tensor) if _is_shared(tensor)]
        self._baseline.watches.drop(shared)
        self._baseline.watches.distant.clear()
        for watch in self._baseline.watches.all.values():
            if isinstance(watch, LongWatch):
                watch.stride = len(watch.first) // READ_ITEMS + 1
        self._reading = Allowance(READING_SHARE, READING_AT_ONCE, time.monotonic())
        self._read_all_data()
        self._packed_at = time.monotonic()
        self._is_too_slow = False

    def packed(self) -> bytes:
        """Returns the changes, which are empty if there are none.

        Raises:
            NotCopied: they would slow the training down or fill the memory, as a cache of all samples does. Or they
                contain objects that can't be saved, and that the worker collects.
        """
        if self._is_too_slow:
            raise NotCopied("they take too long to pack")
        self._read_all_data()
        began = time.process_time()
        saved = self._written()
        has_changes = saved["changes"] or saved["data"]
        packed = to_bytes(saved, _room()) if has_changes else b""
        now = time.monotonic()
        self._is_too_slow = time.process_time() - began > max(FREE_SECONDS, TIME_SHARE * (now - self._packed_at))
        self._packed_at = now
        return packed

    def has_changed_data(self) -> bool:
        """Whether an array, a long container or one of its items is known to have changed."""
        self._read_all_data()
        return bool(self._baseline.watches.known_changes())

    def _read_all_data(self) -> None:
        began = time.monotonic()
        if self._reading.has_time(began):
            self._baseline.watches.read_digests()
            self._reading.charge(time.monotonic() - began, time.monotonic())

    def load(self, packed: bytes) -> None:
        """Applies a result of `packed`, possibly from another process."""
        reader = VariableReader(self._baseline, from_bytes(packed), {})
        reader.apply()
        reader.seek_files()

    def _written(self) -> dict[str, Any]:
        baseline = self._baseline
        # A dataset that looks unchanged is not read in each epoch.
        is_changed = signature_of(self._parts) != self._first
        for watch in baseline.watches.all.values() if is_changed else ():
            if isinstance(watch, LongWatch) and not watch.digest():
                watch.has_changed = True
        changed = baseline.watches.changed(READ_BYTES if is_changed else SMALL_BYTES)
        writer = VariableWriter(baseline, _NO_OTHERS)
        for scope, variables in baseline.variables().items():
            writer.add_variables(scope, variables)
        for holder in baseline.busy_holders(looks=True):
            writer.add_holder(holder)
        for number, watch in changed.items():
            writer.add_watched(number, watch)
        if writer.obstacles:
            raise NotCopied(", ".join(f"{what} in {shown(path)}" for path, what in writer.obstacles.items()))
        return writer.result()


def _room() -> int:
    """Returns this worker's part of `MEMORY_SHARE`, in bytes."""
    workers = get_worker_info().num_workers * int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    return int(MEMORY_SHARE * total_bytes() / workers)


def _is_shared(tensor: torch.Tensor) -> bool:
    return tensor.layout is torch.strided and bool(tensor.is_shared())


def _is_left_alone(thing: Any) -> bool:
    """Whether ``thing`` belongs to the training process, or is a library's stream.

    The attributes of such a stream describe its threads, locks and downloads, which a new worker does not have.
    """
    kind = type(thing)
    if issubclass(kind, torch.Tensor):
        return bool(not thing.is_cpu or issubclass(kind, nn.Parameter))
    if issubclass(kind, IterableDataset):
        streams = (base for base in kind.__mro__ if issubclass(base, IterableDataset))
        return not all(base.__module__.startswith("torch.") or is_users_class(base) for base in streams)
    return issubclass(kind, DataLoader | torch.optim.Optimizer)
