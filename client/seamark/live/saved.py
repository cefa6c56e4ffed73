"""Saved states, for the case that no rank has a part of the model in memory any more.

Every N steps, the first rank with each part on each host writes it into the host's memory (a directory in /dev/shm). If
only one host has a part, another host gets a copy. One rank also writes each part to the disk. All ranks continue from
the newest step that is complete for all parts.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from seamark import checkpoints
from seamark.checkpointing.files import names_in, path_of, steps
from seamark.checkpointing.reading import examine
from seamark.environment import SNAPSHOT_DIR
from seamark.live.resharding import NewPart
from seamark.live.transfer import Arrival, gather, send_state

log = logging.getLogger("seamark.live")

KEPT = 3
"""Saved steps of each part. A part may be saved one step later than another one, while the next save has begun."""

PARTS = " parts"
"""In a saved state: all parts that the model had."""

COMMITTED = "committed"
"""The file in a host's memory with the number of committed steps."""

WRITER = "seamark-live"
"""The name of the thread that saves a state."""

Shard = tuple[int, ...]
"""A part of the model: the place of a rank among those that share one; empty for a whole model."""


class SavedStates:
    """What this rank saves, and what all ranks can read together.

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
        self._errors: dict[Path, str] = {}
        """By directory: why the last save has failed there."""

    def note(self, step: int) -> None:
        """Notes in the host's memory how many steps are committed, also for the case that all ranks are lost."""
        if self._memory and self._hosts.index(self._hosts[self._rank]) == self._rank:
            with contextlib.suppress(OSError):
                (self._memory / COMMITTED).write_text(str(step))

    def save(self, step: int, state: dict[str, Any]) -> None:
        """Saves a packed state in the background. All ranks call this together."""
        state = {**state, PARTS: self._parts}
        places = list(zip(self._parts, self._hosts, strict=True))
        own = places[self._rank]
        jobs: list[tuple[Path, Any]] = []
        if self._memory and places.index(own) == self._rank:
            jobs.append((_part_of(self._memory, own[0]), state))
        if self._disk and self._parts.index(own[0]) == self._rank:
            jobs.append((_part_of(self._disk, own[0]), state))
        if jobs:
            copy = _copied(state)
            jobs = [(place, copy) for place, _ in jobs]
        for sender, receiver in self._copies.items():
            if self._rank == sender:
                send_state(state, receiver)
            elif self._rank == receiver:
                received = Arrival(sender).state()
                if self._memory:
                    jobs.append((_part_of(self._memory, self._parts[sender]), received))
        if jobs:
            # Training waits if the disk is slower than the steps between two saves.
            self.wait()
            threading.Thread(target=self._write, args=(step, jobs), name=WRITER).start()

    def _write(self, step: int, jobs: list[tuple[Path, Any]]) -> None:
        self._errors.clear()
        for place, state in jobs:
            try:
                checkpoints.save(place, step, state, keep=KEPT)
            except (checkpoints.CheckpointError, OSError) as error:
                log.error("the state of step %d is not saved: %s", step, error)
                self._errors[place] = str(error)

    def wait(self) -> None:
        """Waits until the last state is saved, also one from before a restart."""
        for thread in threading.enumerate():
            if thread.name == WRITER:
                thread.join()

    def why_missing(self, step: int) -> str:
        """Why a part of this step is not on the disk; empty if all are. All ranks call this together."""
        self.wait()
        part, why = self._parts[self._rank], ""
        if self._disk and self._parts.index(part) == self._rank:
            place = _part_of(self._disk, part)
            try:
                examine(path_of(place, step))
            except checkpoints.CheckpointError as error:
                why = self._errors.get(place, str(error))
        return next(filter(None, gather(why)), "")

    def read_newest(self, wanted: Mapping[str, Any]) -> tuple[int, Any] | None:
        """The newest step that is complete, and this rank's packed state; None: no step is.

        All ranks call this together. The state is None for a rank that has to get it from another one.

        Args:
            wanted: the packed state of the new objects, for the case that the number of shards has changed.
        """
        parts = {*self._parts, *(part for place in (self._memory, self._disk) if place for part in _parts_in(place))}
        seen: list[dict[Shard, set[int]]] = gather({part: self._steps(part) for part in parts})
        for step in sorted(set().union(*(found for rank in seen for found in rank.values())), reverse=True):
            now = [{part for part, found in rank.items() if step in found} for rank in seen]
            first = next(rank for rank, found in enumerate(now) if found)
            states = {part: self._read(part, step) for part in sorted(now[first])[:1] if first == self._rank}
            saved_parts = gather([(state or {}).get(PARTS) for state in states.values()])[first][0] or self._parts
            if set(saved_parts) == set(self._parts):
                found, state = self._read_own(step, now, states)
            else:
                found, state = self._read_other_parts(step, now, sorted(set(saved_parts)), wanted)
            if found:
                return step, state
        return None

    def _read_own(self, step: int, seen: list[set[Shard]], states: dict[Shard, Any]) -> tuple[bool, Any]:
        """Whether all parts are there, and this rank's; None if it has to get it from another rank."""
        readers = {part: _reader(part, [part in rank for rank in seen], self._parts) for part in self._parts}
        own = {part for part, reader in readers.items() if reader == self._rank}
        states = {part: states.get(part) or self._read(part, step) for part in own}
        if None in readers.values() or not all(gather(None not in states.values())):
            return False, None
        state = states.get(self._parts[self._rank])
        for part, reader in sorted(readers.items()):
            # After the loss of a host, only a rank with another part may see the copy.
            first = self._parts.index(part)
            if reader is not None and self._parts[reader] != part:
                if self._rank == reader:
                    send_state(states[part], first)
                elif self._rank == first:
                    state = Arrival(reader).state()
        return True, state

    def _read_other_parts(
        self, step: int, seen: list[set[Shard]], parts: list[Shard], wanted: Mapping[str, Any]
    ) -> tuple[bool, Any]:
        """Whether all parts of another division are there, and what this rank needs of them."""
        if not all(any(part in rank for rank in seen) for part in parts):
            return False, None
        new, complete = NewPart(wanted), True
        for part in parts:
            sees = [part in rank for rank in seen]
            state = self._read(part, step) if sees[self._rank] else None
            for rank in (rank for rank, yes in enumerate(sees) if not yes):
                if self._rank == sees.index(True):
                    send_state(state, rank)
                elif self._rank == rank:
                    state = Arrival(sees.index(True)).state()
            if state is None:
                complete = False
            else:
                new.add(state)
        return (True, new.state()) if all(gather(complete)) else (False, None)

    def _steps(self, part: Shard) -> set[int]:
        found: set[int] = set()
        for place in (self._memory, self._disk):
            names = names_in(_part_of(place, part)) if place else []
            found |= steps(names, ".pt") & steps(names, ".done")
        return found

    def _read(self, part: Shard, step: int) -> Any:
        for place in (self._memory, self._disk):
            path = path_of(_part_of(place, part), step) if place else None
            if path is not None and path.exists():
                try:
                    return checkpoints.load(examine(path))
                except checkpoints.CheckpointError as error:
                    log.warning("%s", error)
        return None


def host_memory() -> Path | None:
    """The job's directory in this host's memory; None if there is none, or if another user owns it."""
    directory = os.environ.get(SNAPSHOT_DIR, "")
    path = Path(directory)
    if not directory or not path.parents[2].is_dir():
        return None
    for one in (path.parents[1], path.parents[0], path):
        one.mkdir(mode=0o700, exist_ok=True)
        if one.stat().st_uid != os.geteuid():
            log.warning("another user owns %s: no state is kept in this host's memory", one)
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


def _reader(part: Shard, sees: list[bool], parts: Sequence[Shard]) -> int | None:
    """The rank that reads a part: one that needs it, if possible."""
    ranks = [rank for rank, yes in enumerate(sees) if yes]
    return min(ranks, key=lambda rank: (parts[rank] != part, rank), default=None)


def _parts_in(place: Path) -> Iterator[Shard]:
    yield ()
    for one in place.glob("shard-*"):
        numbers = one.name.split("-")[1:]
        if all(map(str.isdecimal, numbers)):
            yield tuple(map(int, numbers))


def _part_of(place: Path, part: Shard) -> Path:
    return place / "-".join(["shard", *map(str, part)]) if part else place


def _copied(state: Any) -> Any:
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, dict):
        return {key: _copied(value) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return type(state)(_copied(value) for value in state)
    return state
