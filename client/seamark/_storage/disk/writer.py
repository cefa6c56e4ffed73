"""Saved states on the disk, for the case that no host has them in memory any more. One rank writes each part.

After a return to an older step, the ranks compute the later steps again, perhaps with other results. So each part names
the attempt that has computed its step. A new attempt replaces the parts that an earlier one has left.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from seamark._state.schema import Shard, entries, metadata
from seamark._state.state_dicts import copied
from seamark._torch.group import gather, own_rank
from seamark._worker.notices import report_found, report_save
from seamark.checkpointing.files import path_of, steps
from seamark.checkpointing.marks import CheckpointError
from seamark.checkpointing.reading import examine
from seamark.checkpointing.saving import SaveGuard, remove, save_behind, writing

KEPT = 3
"""Saved steps of each part. A part may be saved one step later than another one, while the next save has begun."""


WRITER = "seamark-save"
"""The name of the thread that saves a state."""


class SavedStates:
    """What this rank saves in a directory; nothing if that is empty."""

    def __init__(self, directory: str) -> None:
        self._disk = Path(directory) if directory else None
        self._parts: Sequence[Shard] = ()
        self._own: Path | None = None
        """Where this rank writes its part; None if it does not."""
        self._last = (-1, "")
        """The step that this rank has last written, and why that has failed."""
        self._incomplete: tuple[Path, int] | None = None
        """A part that the next write removes, because another part of its step has failed."""

    def report_newest(self) -> None:
        """Tells the coordinator what an earlier run has saved. The job may be stopped before it saves anything."""
        report_found(self._disk, _newest_step(self._disk) if self._disk else None)

    def divide(self, parts: Sequence[Shard], group: Any = None) -> bool:
        """Sets the parts of the next save, and returns whether this rank writes one. All ranks call this together."""
        if self._disk and len(set(self._parts)) > 1:
            self._find_incomplete_step(group)
        own, self._parts = parts[own_rank()], parts
        self._own = directory_of(self._disk, own) if self._disk and parts.index(own) == own_rank() else None
        return self._own is not None

    def write(self, step: int, state: Callable[[], dict[str, Any]], guard: SaveGuard | None = None) -> None:
        """Writes this rank's part, and reports the result. ``guard`` may refuse it before it gets its name."""
        assert self._own is not None
        attempt = ""
        try:
            with writing():
                if self._incomplete:
                    with contextlib.suppress(OSError):
                        remove(*self._incomplete)
                    self._incomplete = None
                part = state() | entries(parts=list(self._parts))
                attempt = metadata(part).get("attempt") or ""
                _write_part(self._own, step, part, guard)
            self._last = step, ""
        except Exception as error:  # a thread in the background has no caller that could report it
            self._last = step, str(error) or repr(error)
        parts = sorted(set(self._parts))
        report_save(
            self._disk, *self._last, part=parts.index(self._parts[own_rank()]), parts=len(parts), attempt=attempt
        )

    def write_copy(self, step: int, state: dict[str, Any]) -> None:
        """Copies this rank's part, and writes it in the background, after the one before."""
        copy = copied(state)
        self.wait()
        threading.Thread(target=self.write, args=(step, lambda: copy), name=WRITER).start()

    @property
    def error(self) -> str:
        """Why this rank's last write has failed; empty if it has not."""
        return self._last[1] if self._own else ""

    def _find_incomplete_step(self, group: Any) -> None:
        """The parts of a step that is not complete would push the complete steps out."""
        self.wait()
        failed = {step for step, error in gather(self._last, group) if error}
        if self._own and self._last[0] in failed:
            self._incomplete = self._own, self._last[0]

    @staticmethod
    def wait() -> None:
        """Waits until the last copy is written, also one from before a restart."""
        for thread in threading.enumerate():
            if thread.name == WRITER:
                thread.join()

    def why_missing(self, step: int, attempt: str | None) -> str:
        """Why a part of this step is not on the disk; empty if all are. All ranks call this together."""
        self.wait()
        why = self._why_own_is_missing(self._own, step, attempt) if self._own else ""
        return next(filter(None, gather(why)), "")

    @writing()
    def _why_own_is_missing(self, place: Path, step: int, attempt: str | None) -> str:
        try:
            examine(path_of(place, step))
        except CheckpointError as error:
            return self._last[1] or str(error)
        if self._parts[own_rank()] and (
            (saved := _saved_part(place, step)) is None or metadata(saved).get("attempt") != attempt
        ):
            return self._last[1] or f"{path_of(place, step)} is of another attempt"
        return ""

    def outcome(self, step: int, attempt: str | None) -> str:
        """Waits for the save of this step, and says what has become of it. All ranks call this together."""
        if why := self.why_missing(step, attempt):
            return f"the state is not saved ({why})"
        return "the state is saved" if self._disk else "the state is on no disk, because call.live() has no directory"


def _write_part(place: Path, step: int, state: dict[str, Any], guard: SaveGuard | None) -> None:
    """Writes a part, unless it is there already."""
    if "attempt" in metadata(state) and (earlier := _saved_part(place, step)) is not None:
        if metadata(earlier).get("attempt") == metadata(state)["attempt"]:
            return
        remove(place, step)
    save_behind(guard, place, step, state, KEPT)


def _newest_step(disk: Path) -> int | None:
    """The newest step of which one attempt has left all parts. Their tensors are not read."""
    markers = [*disk.glob("step_*.done"), *disk.glob("shard-*/step_*.done")]
    places = {marker.parent for marker in markers}
    for step in sorted(steps([marker.name for marker in markers], ".done"), reverse=True):
        origins: dict[Path, tuple[str | None, list[Shard]]] = {}
        for path in (path_of(place, step) for place in places):
            with contextlib.suppress(Exception):  # torch has many errors for a damaged file
                state = torch.load(path, map_location="cpu", mmap=True, weights_only=True)
                origins[path.parent] = metadata(state).get("attempt"), metadata(state).get("parts") or [()]
        for origin in origins.values():
            if all(origins.get(directory_of(disk, part)) == origin for part in origin[1]):
                return step
    return None


def _saved_part(place: Path, step: int) -> dict[str, Any] | None:
    """The part that is saved there, without reading its tensors; None if there is no valid one."""
    try:
        state = torch.load(examine(path_of(place, step)).path, map_location="cpu", mmap=True, weights_only=True)
    except CheckpointError:
        return None
    return state if isinstance(state, dict) and "parts" in metadata(state) else None


def directory_of(place: Path, part: Shard) -> Path:
    """Where the checkpoints of a part are."""
    return place / "-".join(["shard", *map(str, part)]) if part else place
