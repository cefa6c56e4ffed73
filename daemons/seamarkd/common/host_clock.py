"""Identifies this host's current boot, and converts times between the monotonic clocks of different hosts and boots.

Each clock begins when its host boots. Process ids from another boot are not valid.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from msgspec import Struct

from seamark._base.proc import stat_fields


class HostClock(Struct, frozen=True):
    """The monotonic clock of one boot of a host."""

    boot: str
    unix_offset: float
    """Unix time minus the time of this clock."""

    def ahead_of(self, other: HostClock) -> float:
        """Returns the seconds to add to a time on ``other`` to convert it to this clock.

        The result is 0 within the same boot, even if the wall clock was adjusted.
        """
        return 0.0 if self.boot == other.boot else other.unix_offset - self.unix_offset


def this_clock() -> HostClock:
    """The clock that ``time.monotonic`` reads."""
    return HostClock(boot_id(), time.time() - time.monotonic())


def boot_id(proc: Path = Path("/proc")) -> str:
    """Returns an identifier that changes whenever the kernel or container starts. ``proc`` is the procfs mount."""
    kernel = (proc / "sys/kernel/random/boot_id").read_text().strip()
    first = stat_fields(proc / "1/stat")
    # Field 22 of proc_pid_stat(5): the start time of process 1, in clock ticks.
    return f"{kernel} {os.readlink(proc / 'self/ns/pid')} {first[19]}"
