"""Monitors workers during interpreter shutdown, after their script has finished. With torch this takes seconds.

Destructors complete files in this time, so such a worker gets no SIGTERM, and a success counts only once the process is
gone. A failure is reported at once. The next worker waits only if the old one holds something that it may need.
"""

from __future__ import annotations

import contextlib
import os
import stat
from dataclasses import dataclass

from ..base.processes import descriptors, is_dying, stat_fields
from ..base.records import Record
from ..imports.preload import has_gpu
from ..shared import job_settings, marks

WORKING_SHARE = 0.01
"""The fraction of one CPU that counts as work. A destructor that only polls uses less."""
MOST_PERIODS = 30
"""Maximum number of timeout periods for an active worker. A thread that spins on a GPU looks active forever."""
FILES_SHOWN = 3
TCP_LISTEN = "0A"


@dataclass
class Ending:
    """A worker in interpreter shutdown. ``status`` and ``since`` are its script's exit status and finish time."""

    record: Record
    status: int
    since: float
    periods: int = 1
    worked: float = 0.0

    def __post_init__(self) -> None:
        self._has_worked()

    @property
    def deadline(self) -> float:
        """When to call `hangs`."""
        return self.since + self.periods * self.record.exit_timeout

    def hangs(self) -> bool:
        """Whether the worker stalled for a whole period or has used all periods. Advances the deadline."""
        self.periods += 1
        return not self._has_worked() or self.periods > MOST_PERIODS

    def explain(self, now: float) -> None:
        """Write into the record why the worker is killed."""
        files = self.record.unfinished = _written_files(self.record.pid)[:FILES_SHOWN]
        self.record.hung = (
            f"was killed {now - self.since:.0f} s after its script had ended, because a destructor hangs "
            f"({job_settings.EXIT_TIMEOUT}={self.record.exit_timeout:g}). "
            + (f"These files may be incomplete: {', '.join(files)}" if files else "It had no file open for writing")
            + ". Close files and process groups before the script ends"
        )

    def is_in_the_way(self) -> bool:
        """Whether this worker holds something that its replacement may need: a GPU, a file, a port or children."""
        pid = self.record.pid
        try:
            holds = has_gpu() or self.has_work_left() or _has_fixed_port(pid)
            # Asked last: /proc shows no descriptors of a process that exits, although they are still open.
            return holds or is_dying(pid)
        except OSError:
            return True

    def has_work_left(self) -> bool:
        """Whether the worker's destructors may still need to finish a file or stop a child process."""
        pid = self.record.pid
        try:
            has_children = any(mark == self.record.mark and other != pid for other, mark in marks.marked().items())
        except OSError:
            return True
        return has_children or bool(_written_files(pid))

    def _has_worked(self) -> bool:
        pid = self.record.pid
        try:
            fields = stat_fields(pid, thread=pid)
        except OSError:
            return True
        before, self.worked = self.worked, (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        # The two states are those of a thread that waits for a disk, and of one that a debugger holds.
        return fields[0] in (b"D", b"t") or self.worked - before >= WORKING_SHARE * self.record.exit_timeout


def _written_files(pid: int) -> list[str]:
    """The files that a process has locked or has open for writing, except its log."""
    targets = descriptors(pid)
    found = set()
    for fd, path in targets.items():
        # The file itself is not asked, because its file system may hang.
        if path.startswith("/") and not path.startswith(("/dev/", "/proc/")) and not path.endswith(" (deleted)"):
            with contextlib.suppress(OSError), open(f"/proc/{pid}/fdinfo/{fd}") as info:
                if os.lstat(f"/proc/{pid}/fd/{fd}").st_mode & stat.S_IWUSR or "\nlock:" in info.read():
                    found.add(path)
    return sorted(found - {targets.get("2")})


def _has_fixed_port(pid: int) -> bool:
    """Whether a process listens on a TCP port that it may have asked for by number.

    Gloo lets the kernel choose its ports, and listens on one address.
    """
    sockets = set(descriptors(pid).values())
    with open("/proc/sys/net/ipv4/ip_local_port_range") as file:
        low, high = map(int, file.read().split())
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError), open(f"/proc/{pid}/net/{table}") as file:
            for fields in map(str.split, file):
                if fields[3] == TCP_LISTEN and f"socket:[{fields[9]}]" in sockets:
                    address, port = (int(number, 16) for number in fields[1].split(":"))
                    if not address or not low <= port <= high:
                        return True
    return False
