"""How much of a host's memory snapshots may take, and what they have given back to the script.

A worker calls `give_way_after_kill` before its script starts, so this module does not import torch.
"""

from __future__ import annotations

import contextlib
import math
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from seamark._base.environment import MEMORY_FD, SAVE_PERIODS, for_helper
from seamark._base.free_memory import free_bytes, total_bytes
from seamark._base.job_settings import SAVE_TIMEOUT, SNAPSHOT_MEGABYTES
from seamark._base.oom_kills import oom_kills
from seamark._worker.host.host_memory import SNAPSHOT, HostMemory, host_memory

NEGLIGIBLE = 16 << 20
"""The bytes below which snapshots are not to blame for a lack of memory."""
RESERVE, LAST_RESERVE = 1 / 4, 1 / 32
"""Thresholds of free memory, as fractions of the snapshots' size: for freeing them, and for doing so unsaved."""
FASTEST_GROWTH = 10e9
"""The bytes per second by which a script's memory is assumed to grow at most."""
SHORTEST_LOOK, LONGEST_LOOK = 0.05, 5.0
"""The limits of the seconds between two looks at the free memory."""

KILLS = "kills for memory"
"""The area with the number of kills that need no more action."""
KILLED = "the kernel has killed a process for lack of memory"
SHORT = "the host was running out of memory"
NO_MEMORY = "an allocation for a snapshot has failed"


class Concession(NamedTuple):
    """What a host has given back to the script. Saved states have these fields, so that later jobs remember it.

    Attributes:
        most: the bytes that snapshots may still take; None if they have given nothing back.
        cause: the clause that says why.
        pins: False if CUDA has refused to pin memory.
        total, setting: the host's or container's memory, and ``SEAMARK_SNAPSHOT_MEGABYTES``, at that time.
    """

    most: int | None = None
    cause: str = ""
    pins: bool = True
    total: int = 0
    setting: int | None = None

    def holds_for(self, total: int, setting: int | None) -> bool:
        """Returns whether a later job has no more memory, and the user has not chosen another budget."""
        return total <= 1.05 * self.total and setting == self.setting


def allowance(used: int, free: int, setting: int | None) -> int:
    """Returns the bytes that snapshots may take if they have ``used`` bytes, and ``setting`` is in megabytes."""
    # The other half is for the script, whose loaders, evaluations and own checkpoints need more as it goes on.
    return (used + free) // 2 if setting is None else min(setting << 20, used + free)


def margin(used: int, free: int, setting: int | None) -> float:
    """Returns the bytes that the script may still take before snapshots give way.

    A budget that the user has set may be meant to fill the host, so it gives way only after a kill.
    """
    return free - RESERVE * used if setting is None and used >= NEGLIGIBLE else float("inf")


def seconds_to_next_look(margin: float) -> float:
    """Returns the time in which the script can't use up ``margin`` bytes."""
    return min(max(margin / FASTEST_GROWTH, SHORTEST_LOOK), LONGEST_LOOK)


class MemoryBudget:
    """The memory budget of a job's snapshots on this host, which its ranks share and which outlives them.

    Args:
        memory: the part of the host's memory whose snapshots count as used.

    Attributes:
        kills: tells the kills that this rank has survived.
    """

    def __init__(self, memory: HostMemory) -> None:
        self._memory, self._area = memory, memory.whole().area("concession")
        self._setting = SNAPSHOT_MEGABYTES.read()
        self.kills = SurvivedKills(memory)

    @property
    def concession(self) -> Concession:
        """What this host has given back so far."""
        return pickle.loads(header) if (header := self._area.read_header()) else Concession()

    def available(self) -> int:
        """Returns the bytes that snapshots may take now, whatever they have given back."""
        return allowance(self._memory.used_bytes(), free_bytes(), self._setting)

    def margin(self) -> float:
        """Returns the present `margin`."""
        return margin(self._memory.used_bytes(), free_bytes(), self._setting)

    def save_snapshots(self) -> None:
        """Saves the host's newest snapshot before it is freed, unless the script is about to be killed meanwhile.

        One rank does that for the host, and the others wait for it.
        """
        asked_at = time.monotonic()
        with (area := self._memory.whole().area("saved for pressure")).held():
            if float(area.read_header() or 0) < asked_at:
                _save_snapshots(area.fd, lambda: free_bytes() < LAST_RESERVE * self._memory.used_bytes())
                area.write_header(b"%f" % time.monotonic())

    def lower(self, most: int, cause: str) -> None:
        """Limits snapshots to ``most`` bytes for the rest of the run."""
        with self._changing() as changes:
            if (before := self.concession.most) is None or most < before:
                changes.update(most=most, cause=cause)

    def stop_pinning(self) -> None:
        """Leaves all pinned memory to the script for the rest of the run."""
        with self._changing() as changes:
            changes.update(pins=False)

    def resume(self, saved: Concession) -> None:
        """Repeats the concession of an earlier job, unless this one has more room."""
        if saved.holds_for(total_bytes(), self._setting):
            if saved.most is not None:
                self.lower(saved.most, saved.cause)
            if not saved.pins:
                self.stop_pinning()

    @contextlib.contextmanager
    def _changing(self) -> Iterator[dict[str, Any]]:
        changes: dict[str, Any] = {"total": total_bytes(), "setting": self._setting}
        with self._area.locked():
            yield changes
            self._area.write_header(pickle.dumps(self.concession._replace(**changes)))


class SurvivedKills:
    """Keeps `give_way_after_kill` from acting on a kill after which this rank has trained on.

    The kernel has then killed another program, and a later failure has another cause.
    """

    def __init__(self, memory: HostMemory) -> None:
        self._memory = memory.whole()
        self._kills = oom_kills()
        self._survived_at = math.inf

    def look(self, steps: int) -> None:
        """Reads the kernel's count, when this process has finished so many ``steps``."""
        if steps >= self._survived_at:
            self._survived_at = math.inf
            with (counter := self._memory.area(KILLS)).held():
                counter.write_header(b"%d" % max(self._kills, int(counter.read_header() or 0)))
        if (kills := oom_kills()) > self._kills:
            self._kills = kills
            # The step that is under way may end without the victim.
            self._survived_at = steps + 2


def give_way_after_kill(memory: HostMemory | None = None) -> None:
    """Frees all snapshots of this host if the kernel has killed for lack of memory since the last call.

    The script's peak is not known, and may be in its setup code, so only giving everything back rules out a second
    kill. The newest snapshot is saved first. The host's other ranks wait for that in their own calls.
    """
    if (memory := memory or host_memory()) is None:
        return
    memory = memory.whole()
    with contextlib.suppress(OSError), (counter := memory.area(KILLS)).held():
        kills = oom_kills()
        known = int(counter.read_header() or kills)
        slots = [area for name, area in memory.areas().items() if f"/{SNAPSHOT}" in name]
        if kills > known and sum(slot.allocated() for slot in slots) >= NEGLIGIBLE:
            _save_snapshots(counter.fd, is_cancelled=bool)
            for slot in slots:
                slot.free()
            MemoryBudget(memory).lower(0, KILLED)
        counter.write_header(b"%d" % max(kills, known))


def _save_snapshots(descriptor: int, is_cancelled: Callable[[], bool]) -> None:
    """Writes an emergency checkpoint in another process, because a bucket's client leaves threads and variables."""
    end = time.monotonic() + SAVE_PERIODS * SAVE_TIMEOUT.read_or_default(os.environ)
    environ = for_helper(os.environ)
    command = [sys.executable, "-P", "-m", "seamark._storage.last_save", "--alone"]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        environ[MEMORY_FD] = str(descriptor)
        writer = subprocess.Popen(command, env=environ, stdin=subprocess.DEVNULL, pass_fds=[descriptor])
        while writer.poll() is None and time.monotonic() < end and not is_cancelled():
            time.sleep(SHORTEST_LOOK / 5)
        writer.kill()
        # On a dead mount, it may never exit.
        writer.wait(LONGEST_LOOK)
