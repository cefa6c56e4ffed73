"""Writes the final checkpoint of a loop from a copy, so that the code after the loop runs meanwhile."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence

from seamark._checkpoint_files.saving import SaveGuard
from seamark._state.schema import PackedState, Shard
from seamark._state.state_dicts import copied
from seamark._storage.disk import shares
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.disk.state_directory import StateDirectory
from seamark._worker.calls.call import Call


class FinalStorage(DiskStorage):
    """Writes one checkpoint to a directory from which no job resumes.

    It has the same thread as the storage of the run's checkpoints, so their writes never overlap.

    Args:
        room: the bytes that the copies of this host's ranks may take. If they need more, `begin_write` blocks.
    """

    def __init__(self, directory: StateDirectory, call: Call, shards: Sequence[Shard], room: int) -> None:
        super().__init__(directory, call, shards, None)
        self.reports = False
        self._room = room

    def begin_write(self, step: int, state: PackedState) -> None:
        """Starts to write this rank's part. The script may change the ``state`` afterwards. Collective."""
        if write := self._prepare(self._source_of(step, state), None):
            write()

    def result(self) -> str:
        """Waits until this rank's part is durable. Returns an error message, or an empty string."""
        self._writer.result()
        return self._last[1]

    def _write_part(self, step: int, state_of_part: Callable[[], PackedState], guard: SaveGuard | None) -> None:
        state = state_of_part()
        is_copied = self._has_room_for(shares.bytes_in_file(state))
        if is_copied:
            state = copied(state, memo={})
        self._start(functools.partial(super()._write_part, step, lambda: state, guard), waits=not is_copied)

    def _write_share(self, share: shares.RankShare, total: int) -> None:
        is_copied = self._has_room_for(share.description.size)
        if is_copied:
            pieces = list(share.pieces())
            share = share._replace(pieces=lambda: pieces)
        self._start(functools.partial(super()._write_share, share, total), waits=not is_copied)

    def _start(self, write: Callable[[], None], *, waits: bool) -> None:
        if waits:
            self.result()
            write()
        else:
            self._writer.start(write)

    def _has_room_for(self, size: int) -> bool:
        # Each of the host's ranks may make a copy now.
        copies = min(len(set(self._parts)), int(os.environ.get("LOCAL_WORLD_SIZE", len(self._shards))))
        return copies * size <= self._room
