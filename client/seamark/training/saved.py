"""Saved states, for the case that no rank has a part of the model in memory any more.

Every N steps, the first rank with each part on each host writes it into the host's memory (a directory in /dev/shm). If
only one host has a part, another host gets a copy. One rank also writes each part to the disk.

After a return to an older step, the ranks compute the later steps again, perhaps with other results. So each part names
the attempt that has computed its step. A new attempt replaces the parts that an earlier one has left.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from seamark import checkpoints
from seamark.checkpointing.files import path_of, steps
from seamark.checkpointing.reading import examine
from seamark.checkpointing.saving import remove, save_behind, writing
from seamark.environment import SNAPSHOT_DIR
from seamark.notices import report_found, report_save, tell_user
from seamark.training.group import gather
from seamark.training.plain import Shard
from seamark.training.transfer import Arrival, send_state

log = logging.getLogger("seamark.live")

KEPT = 3
"""Saved steps of each part. A part may be saved one step later than another one, while the next save has begun."""

PARTS = " parts"
"""In a saved state: all parts that the model had."""

ATTEMPT = " attempt"
"""In a packed state: the id of the iteration that has computed its last step. The file of a whole model has none."""

COMMITTED = "committed"
"""The file in a host's memory with the number of committed steps."""

WRITER = "seamark-live"
"""The name of the thread that saves a state."""

WITHOUT_MEMORY = "if all ranks with a part of the model are lost, the training goes back to a step on the disk"


class SavedStates:
    """What this rank saves.

    Args:
        directory: the checkpoints on disk; empty: none are written.
        memory: the job's directory in this host's memory; None if there is none.
        parts: by rank, the part of the model that it has.
        hosts: by rank, the name of its host.
    """

    def __init__(self, directory: str, memory: Path | None, parts: list[Shard], hosts: list[str]) -> None:
        self._rank = dist.get_rank()
        self._parts = parts
        self._hosts = hosts
        self._copies = copies(parts, hosts)
        self._disk = Path(directory) if directory else None
        self._memory = memory
        self._note = str(memory / COMMITTED) if memory and hosts.index(hosts[self._rank]) == self._rank else ""
        is_writer = parts.index(parts[self._rank]) == self._rank
        self._own_disk = directory_of(self._disk, parts[self._rank]) if self._disk and is_writer else None
        """Where this rank writes its part to the disk; None if it does not."""
        self._last = (-1, "")
        """The step that this rank has last written to the disk, and why that has failed."""
        if self._rank == 0 and not committed_steps(memory):
            # The job begins, and may be stopped before it saves anything.
            report_found(self._disk, _newest_step(self._disk) if self._disk else None)

    def note(self, step: int) -> None:
        """Notes in the host's memory how many steps are committed, also for the case that all ranks are lost."""
        if self._note:
            with contextlib.suppress(OSError):
                # Overwritten in place: a kill leaves no empty file, and Python's file objects would cost more time.
                file = os.open(self._note, os.O_WRONLY | os.O_CREAT, 0o600)
                try:
                    os.write(file, b"%20d" % step)
                finally:
                    os.close(file)

    def save(self, step: int, state: dict[str, Any]) -> None:
        """Saves a packed state in the background. All ranks call this together."""
        if self._disk and len(set(self._parts)) > 1:
            self._remove_incomplete_step()
        state = {**state, PARTS: self._parts}
        if not self._parts[self._rank]:
            del state[ATTEMPT]
        places = list(zip(self._parts, self._hosts, strict=True))
        own = places[self._rank]
        jobs: list[tuple[Path, Any]] = []
        if self._memory and places.index(own) == self._rank:
            jobs.append((directory_of(self._memory, own[0]), state))
        if self._own_disk:
            jobs.append((self._own_disk, state))
        if jobs:
            copy = _copied(state)
            jobs = [(place, copy) for place, _ in jobs]
        for sender, receiver in self._copies.items():
            if self._rank == sender:
                send_state(state, receiver)
            elif self._rank == receiver:
                received = Arrival(sender).state()
                if self._memory:
                    jobs.append((directory_of(self._memory, self._parts[sender]), received))
        if jobs:
            # Training waits if the disk is slower than the steps between two saves.
            self.wait()
            threading.Thread(target=self._write, args=(step, jobs), name=WRITER).start()

    @writing()
    def _write(self, step: int, jobs: list[tuple[Path, Any]]) -> None:
        for place, state in jobs:
            error = _write_part(place, step, state)
            if place == self._own_disk:
                self._last = step, error
                parts = sorted(set(self._parts))
                part, attempt = parts.index(self._parts[self._rank]), state.get(ATTEMPT) or ""
                report_save(self._disk, *self._last, part=part, parts=len(parts), attempt=attempt)
            elif error:
                log.error("the state of step %d is not in this host's memory: %s", step, error)
                tell_user(f"a state could not be kept in {self._memory}: {WITHOUT_MEMORY}")

    def _remove_incomplete_step(self) -> None:
        """Removes the parts of the last step if one of them has failed: they would push the complete steps out."""
        self.wait()
        failed = {step for step, error in gather(self._last) if error}
        if self._own_disk and self._last[0] in failed:
            with contextlib.suppress(OSError):
                remove(self._own_disk, self._last[0])

    @staticmethod
    def wait() -> None:
        """Waits until the last state is saved, also one from before a restart."""
        for thread in threading.enumerate():
            if thread.name == WRITER:
                thread.join()

    def why_missing(self, step: int, attempt: str | None) -> str:
        """Why a part of this step is not on the disk; empty if all are. All ranks call this together."""
        self.wait()
        why = self._why_own_is_missing(self._own_disk, step, attempt) if self._own_disk else ""
        return next(filter(None, gather(why)), "")

    @writing()
    def _why_own_is_missing(self, place: Path, step: int, attempt: str | None) -> str:
        try:
            examine(path_of(place, step))
        except checkpoints.CheckpointError as error:
            return self._last[1] or str(error)
        if self._parts[self._rank] and ((saved := _saved_part(place, step)) is None or saved.get(ATTEMPT) != attempt):
            return self._last[1] or f"{path_of(place, step)} is of another attempt"
        return ""

    def outcome(self, step: int, attempt: str | None) -> str:
        """Waits for the save of this step, and says what has become of it. All ranks call this together."""
        if why := self.why_missing(step, attempt):
            return f"the state is not saved ({why})"
        return "the state is saved" if self._disk else "the state is on no disk, because call.live() has no directory"


def host_memory() -> Path | None:
    """The job's directory in this host's memory; None if there is none, or if another user owns it."""
    directory = os.environ.get(SNAPSHOT_DIR, "")
    path = Path(directory)
    if not directory or not path.parents[2].is_dir():
        return None
    for one in (path.parents[1], path.parents[0], path):
        one.mkdir(mode=0o700, exist_ok=True)
        if one.stat().st_uid != os.geteuid():
            tell_user(f"another user owns {one}, so no state is kept there: {WITHOUT_MEMORY}")
            return None
    return path


def committed_steps(memory: Path | None) -> int:
    """The steps that the ranks of this host had committed when the last of them wrote it down; 0 if none did."""
    try:
        return int((memory / COMMITTED).read_text()) if memory else 0
    except (OSError, ValueError):
        return 0


def copies(parts: Sequence[Shard], hosts: Sequence[str]) -> dict[int, int]:
    """By sending rank, the rank on another host that keeps a copy: for each part that only one host has."""
    names = sorted(set(hosts))
    found: dict[int, int] = {}
    for rank, (part, host) in enumerate(zip(parts, hosts, strict=True)):
        holders = {other for one, other in zip(parts, hosts, strict=True) if one == part}
        if len(names) > 1 and len(holders) == 1 and parts.index(part) == rank:
            neighbours = [one for one, name in enumerate(hosts) if name == names[(names.index(host) + 1) % len(names)]]
            found[rank] = neighbours[
                [one for one, name in enumerate(hosts) if name == host].index(rank) % len(neighbours)
            ]
    return found


def _write_part(place: Path, step: int, state: dict[str, Any]) -> str:
    """Writes a part, unless it is there already. Returns why that has failed, or an empty text."""
    try:
        if ATTEMPT in state and (earlier := _saved_part(place, step)) is not None:
            if earlier.get(ATTEMPT) == state[ATTEMPT]:
                return ""
            remove(place, step)
        # A committed state is right, even if a fault has aborted collectives since.
        save_behind(None, place, step, state, KEPT)
    except Exception as error:  # the writer's thread has no caller that could report it
        return str(error) or repr(error)
    return ""


def _newest_step(disk: Path) -> int | None:
    """The newest step of which one attempt has left all parts. Their tensors are not read."""
    markers = [*disk.glob("step_*.done"), *disk.glob("shard-*/step_*.done")]
    places = {marker.parent for marker in markers}
    for step in sorted(steps([marker.name for marker in markers], ".done"), reverse=True):
        origins: dict[Path, tuple[str | None, list[Shard]]] = {}
        for path in (path_of(place, step) for place in places):
            with contextlib.suppress(Exception):  # torch has many errors for a damaged file
                state = torch.load(path, map_location="cpu", mmap=True, weights_only=True)
                origins[path.parent] = state.get(ATTEMPT), state.get(PARTS) or [()]
        for origin in origins.values():
            if all(origins.get(directory_of(disk, part)) == origin for part in origin[1]):
                return step
    return None


def _saved_part(place: Path, step: int) -> dict[str, Any] | None:
    """The part that is saved there, without reading its tensors; None if there is no valid one."""
    try:
        state = torch.load(examine(path_of(place, step)).path, map_location="cpu", mmap=True, weights_only=True)
    except checkpoints.CheckpointError:
        return None
    return state if isinstance(state, dict) and PARTS in state else None


def directory_of(place: Path, part: Shard) -> Path:
    """Where the checkpoints of a part are."""
    return place / "-".join(["shard", *map(str, part)]) if part else place


def _copied(state: Any) -> Any:
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, dict):
        return {key: _copied(value) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return type(state)(_copied(value) for value in state)
    return state
