"""Metadata that ranks leave in host memory, so that ``last_save`` can write an emergency checkpoint without them."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Collection
from typing import NamedTuple

import msgspec

from seamark._base.urls import is_url
from seamark._objects.credentials import access_to
from seamark._storage.memory.retention import Version
from seamark._worker.host.host_memory import SAVE_ORDER, SNAPSHOT, Area, HostMemory

GOOD, DROPPED, ON_DISK, FINISHED = "good snapshots ", "dropped snapshot ", "step on the disk ", "finished steps "
"""Name prefixes of areas in host memory. The rank is appended."""
ACCESS, HANDED_OVER, UPLOADER = "access to the bucket ", "step for the last save ", "uploader"
"""Names of the areas used when the ranks leave their final snapshot to the emergency checkpoint writer.

`HANDED_OVER` has the step of that snapshot, or `PROMISED` until then. The writer holds `UPLOADER` while it runs, and
writes its results there.
"""
PROMISED = -1
UPLOADER_STARTS_WITHIN, LOOK_EVERY = 3.0, 0.02


class Finished(NamedTuple):
    """How many steps a rank has finished, and when by the host's monotonic clock.

    Each step writes them as the two mapped numbers of the rank's area `FINISHED`.
    """

    steps: int = 0
    at: float | None = None

    @classmethod
    def read(cls, area: Area) -> Finished:
        """Returns the numbers in a rank's area."""
        steps, at = area.read_numbers()
        return cls(int(steps), at or None)

    @classmethod
    def of_host(cls, memory: HostMemory) -> list[Finished]:
        """Returns what each rank of this host has finished."""
        return [cls.read(area) for area in memory.areas(FINISHED).values()]


class SaveOrder(NamedTuple):
    """The instructions for an emergency checkpoint, merged from all ranks on this host.

    Attributes:
        directory: the absolute path of the checkpoint directory.
        reported: the directory's path on rank 0, which the coordinator knows it by. Other ranks may have a different
            working directory.
        job: the label in that directory's lock.
        good: the snapshots that all ranks have taken and checked.
        on_disk: the newest step that is known to be complete there.
        finished: the steps that are done.
        finished_at: when the latest of them ended, by the host's monotonic clock.
        dropped: the snapshots of which a rank has overwritten its part, so that they can't be completed.
        is_shared: whether all hosts see the same directory.
    """

    directory: str
    reported: str
    job: str
    good: set[Version]
    on_disk: int
    finished: int
    finished_at: float = 0.0
    dropped: frozenset[Version] = frozenset()
    is_shared: bool = True

    @classmethod
    def read(cls, memory: HostMemory) -> SaveOrder | None:
        """Reads the instructions from host memory. Returns None if the run has no directory or its memory was freed."""
        if not (orders := memory.headers(SAVE_ORDER)):
            return None
        directory, reported, job, is_shared = json.loads(orders[0])
        good = set().union(*(msgspec.msgpack.decode(header, type=set[Version]) for header in memory.headers(GOOD)))
        on_disk = max(map(int, memory.headers(ON_DISK)), default=0)
        finished = [Finished(), *Finished.of_host(memory)]
        steps, at = max(each.steps for each in finished), max(each.at or 0.0 for each in finished)
        dropped = frozenset(msgspec.msgpack.decode(header, type=Version) for header in memory.headers(DROPPED))
        return cls(directory, reported, job, good, on_disk, steps, at, dropped, is_shared)


def use_access_of_ranks(memory: HostMemory) -> None:
    """Sets the environment variables with which a run's ranks have reached its bucket."""
    for variables in memory.headers(ACCESS):
        os.environ.update(json.loads(variables))


class SaveNotes:
    """A rank's interface to the emergency checkpoint writer. It does nothing without host memory."""

    def __init__(self, memory: HostMemory | None, rank: int) -> None:
        self._memory, self._rank = memory, rank
        self._areas: dict[str, Area] = {}

    def order(self, directory: str, reported: str, job: str, *, is_shared: bool = True) -> None:
        """Records the directory to which the emergency checkpoint should be written."""
        if is_url(directory):
            # The script may have set the keys itself. Only the processes of this job can read its memory.
            self._write(ACCESS, json.dumps(access_to(directory, os.environ)).encode())
        if self._memory:
            # The host has only one order, because that of a rank which has moved away may have an outdated label.
            with contextlib.suppress(OSError), (area := self._memory.area(SAVE_ORDER)).locked():
                area.write_header(json.dumps([directory, reported, job, is_shared]).encode())

    def good(self, versions: Collection[Version]) -> None:
        """Records which snapshots may be saved as an emergency checkpoint."""
        self._write(GOOD, msgspec.msgpack.encode(versions))

    def dropped(self, version: Version) -> None:
        """Records that this rank no longer has a good snapshot, because it needed the buffer."""
        self._write(DROPPED, msgspec.msgpack.encode(version))

    def on_disk(self, step: int) -> None:
        """Records that ``step`` is saved, so that no emergency checkpoint is needed up to that step."""
        self._write(ON_DISK, b"%d" % step)

    def wait_for_writer(self) -> None:
        """Blocks while the emergency checkpoint writer is saving one of this host's snapshots."""
        for area in self._memory.areas(SNAPSHOT).values() if self._memory else ():
            if area.is_held():
                with area.held():
                    pass

    def hand_over(self, step: int) -> None:
        """Records that this rank stops, and that its snapshot of ``step`` will be the final one.

        With `PROMISED`, it only records that this will happen after SIGTERM.
        """
        self._write(HANDED_OVER, b"%d" % step)

    def has_writer(self) -> bool:
        """Returns whether an emergency checkpoint writer runs on this host, or starts within a few seconds."""
        end = time.monotonic() + UPLOADER_STARTS_WITHIN
        while self._memory and time.monotonic() < end:
            if self._memory.area(UPLOADER).is_held():
                return True
            time.sleep(LOOK_EVERY)
        return False

    def wait_for_result(self, step: int) -> str:
        """Waits until the emergency checkpoint writer has saved this host's share of ``step``.

        Returns its error message, or an empty string.
        """
        assert self._memory is not None
        area = self._memory.area(UPLOADER)
        while area.is_held():
            done, _, error = area.read_header().partition(b" ")
            if done == b"%d" % step:
                return error.decode(errors="replace")
            time.sleep(LOOK_EVERY)
        return "the process that writes the emergency checkpoint has exited"

    def _write(self, name: str, header: bytes) -> None:
        # If the memory is full, no snapshot is taken either, and that is reported.
        with contextlib.suppress(OSError):
            if self._memory:
                self._areas[name] = area = self._areas.get(name) or self._memory.area(f"{name}{self._rank}")
                area.write_header(header)
