"""Tells the process that sends a host's outputs which paths the job's processes were seen to write.

The run's record has a limit, and only the script's own calls. This log has neither: it is in the job's memory, and its
reader frees what it has read.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
from typing import Literal

from seamark._worker.host.host_memory import Area

Sighting = Literal["wrote", "appended", "opened", "linked", "made", "made in setup"]
"""What a process has done with a path. An *opened* file counts as written only if it changes during training."""
MOST_REMEMBERED = 10_000


class WriteLog:
    """The sightings of one host's processes. Without an ``area``, it notes nothing."""

    def __init__(self, area: Area | None = None) -> None:
        self.area = area
        self._latest: dict[str, Sighting] = {}
        self._locks: dict[int, threading.RLock] = {}
        """A lock for each process, because a fork may inherit one that another thread holds."""

    def add(self, sighting: Sighting, path: str) -> None:
        """Notes a sighting, unless it repeats this process's last one of that path. Any thread or fork may call it."""
        if self.area is None or self._latest.get(path) == sighting:
            return
        if len(self._latest) >= MOST_REMEMBERED:
            self._latest.clear()
        self._latest[path] = sighting
        lock = self._locks.setdefault(os.getpid(), threading.RLock())
        with contextlib.suppress(OSError), lock, self.area.locked():
            self.area.append(json.dumps([sighting, path]).encode() + b"\n")

    def forget(self, path: str) -> None:
        """Notes that the script removes a path. The reader then forgets it too, so its next write is news."""
        self._latest.pop(path, None)

    def read(self, start: int) -> tuple[list[tuple[Sighting, str]], int]:
        """Returns the sightings from the offset ``start`` on, and the offset behind them. Earlier ones are freed."""
        assert self.area is not None
        self.area.free_appended(start)
        data = self.area.read_appended(start)
        sightings = []
        for line in data.splitlines():
            # A signal handler that writes a file may have interrupted another call of add.
            with contextlib.suppress(ValueError):
                sighting, path = json.loads(line)
                sightings.append((sighting, path))
        return sightings, start + len(data)
