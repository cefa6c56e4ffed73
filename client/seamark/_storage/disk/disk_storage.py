"""Writes the state of a tracked loop to the disk: from time to time out of a snapshot, and at the end directly."""

from __future__ import annotations

import contextlib
import functools
import os
import secrets
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from seamark._base.background import Background
from seamark._state.checksums import Content, matches
from seamark._state.layout import Fingerprint, layout_of
from seamark._state.schema import Shard, entries
from seamark._state.state_dicts import copied
from seamark._storage.disk.writer import SavedStates
from seamark._storage.memory.index import OnHost, state_of
from seamark._storage.memory.packing import Packed
from seamark._storage.memory.slots import Description
from seamark._torch import nccl
from seamark._torch.group import gather, own_rank
from seamark._worker import fence
from seamark._worker.fence import InvalidStateError
from seamark._worker.host_memory import HostMemory
from seamark._worker.notices import report_save

LEAST_PATIENCE = 10.0
"""Seconds. A write is a problem of the job when the next one is due, but not before this."""

Select = Callable[[Collection[str]], dict[str, Any]]
"""Returns these objects of a packed state."""


class Saves:
    """The saves of one training.

    Args:
        directory: where they go.
        every: seconds between two of them.
        shards: by rank, its place in the device mesh.
        memory: the training's part of the host's memory, if there is one.
    """

    def __init__(self, directory: str, every: float, shards: Sequence[Shard], memory: HostMemory | None) -> None:
        self._directory = directory
        self._every = every
        self._shards = shards
        self.saved = SavedStates(directory)
        self._writer = _writer(os.getpid())
        # In the host's memory, so that a job with frequent faults saves too. Only the clock of rank 0 counts.
        self._clock = memory.area("last save") if memory and own_rank() == 0 else None
        noted = self._clock.read_header() if self._clock else b""
        self._began = float(noted) if noted else time.monotonic()
        self._note_time()
        self._unreported: tuple[int, float] | None = None
        """The step that this rank writes, and since when."""

    def is_due(self) -> bool:
        """Whether the next snapshot should be written."""
        return own_rank() == 0 and time.monotonic() - self._began >= self._every

    def is_busy(self) -> bool:
        """Whether a snapshot is being written, perhaps one from before a restart in process."""
        is_busy, patience = self._writer.is_busy, max(self._every, LEAST_PATIENCE)
        if is_busy and self._unreported and time.monotonic() - self._unreported[1] > patience:
            problem = Path(self._directory), self._unreported[0], f"its write has not ended within {patience:g} s"
            self._unreported = None
            threading.Thread(target=report_save, args=problem, name="seamark-report", daemon=True).start()
        return is_busy

    def begin(self, description: Description, on_host: OnHost, group: Any) -> None:
        """Begins to write a snapshot. All ranks call this together."""
        step, entries = description.version.step, description.entries

        def view(tensor: torch.Tensor, content: Content) -> None:
            if content.size:
                tensor.set_(on_host.unchecked(content).view(tensor.dtype).view(tensor.shape))

        def select(names: Collection[str]) -> dict[str, Any]:
            return state_of({name: entries[name] for name in names}, view)

        fingerprints = {name: entry.fingerprint() for name, entry in entries.items()}
        if part := self._own_part(fingerprints, select, group):
            self._unreported = step, time.monotonic()
            self._writer.start(lambda: self._write(step, part, _Unchanged(description, on_host)))

    def save_now(self, step: int, state: Mapping[str, Any]) -> str:
        """Writes a packed state. Returns why that has failed on a rank, if it has. All ranks call this together.

        Raises:
            InvalidStateError: NCCL has failed on a rank, which may have passed wrong values on to the others.
        """
        self._writer.result()
        # This waits for the GPU, so an abort that has changed these tensors is known afterwards.
        fingerprints = Packed(state).fingerprints()
        if any(gather(nccl.has_failed())):
            raise InvalidStateError(
                f"step {step} is not saved: an NCCL collective has failed or timed out, which leaves wrong values in "
                "tensors. A restart continues from an earlier state"
            )
        if part := self._own_part(fingerprints, lambda names: {name: state[name] for name in names}, None):
            self._write(step, part, fence.current)
        return next(filter(None, gather(self.saved.error)), "")

    def _own_part(
        self, fingerprints: dict[str, Fingerprint], select: Select, group: Any
    ) -> Callable[[], dict[str, Any]] | None:
        """Returns what this rank has to write, if anything."""
        self._began = time.monotonic()
        objects, attempts = zip(*gather((fingerprints, secrets.token_hex(8)), group), strict=True)
        layout = layout_of(self._shards, objects)
        small = gather(copied(select(layout.by_rank & fingerprints.keys())), group)
        if not self.saved.divide(layout.parts, group):
            return None
        by_rank = {rank: small[rank] for rank, part in enumerate(layout.parts) if part == layout.parts[own_rank()]}
        return lambda: select(fingerprints) | entries(by_rank=by_rank, differing=layout.differing, attempt=attempts[0])

    def _write(self, step: int, part: Callable[[], dict[str, Any]], guard: Any) -> None:
        self.saved.write(step, part, guard)
        if not self.saved.error:
            self._note_time()

    def _note_time(self) -> None:
        if self._clock:
            with contextlib.suppress(OSError):
                self._clock.write_header(b"%f" % self._began)


class _Unchanged:
    """Refuses a file whose snapshot was damaged, or was overwritten after a restart while the file was written."""

    def __init__(self, description: Description, on_host: OnHost) -> None:
        self._contents = {content for entry in description.entries.values() for content in entry.contents}
        self._on_host = on_host

    def check(self, refusal: str) -> None:
        if not all(matches(self._on_host.unchecked(content), content) for content in self._contents if content.size):
            raise InvalidStateError(
                f"{refusal}: its snapshot has changed in the host's memory. The next one will be saved"
            )


@functools.cache
def _writer(pid: int) -> Background[None]:
    return Background("seamark-disk")
