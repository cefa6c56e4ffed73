"""Counts the processes that the kernel's OOM killer has killed in this process's cgroup."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from seamark._base.cgroups import CGROUPS, OWN_CGROUP, hierarchies


class OomKills:
    """The counter ``oom_kill`` of the cgroup that has an agent, its fork servers and their workers.

    Args:
        file: ``memory.events`` (cgroup v2) or ``memory.oom_control`` (v1); None if the cgroup has neither.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._explained = self._seen = _count_in(file)

    def rose(self) -> bool:
        """Whether there is a kill that neither an earlier call nor `look` has explained."""
        before = self._explained
        self._explained = self._seen = _count_in(self._file)
        return self._explained > before

    def look(self, all_live: Callable[[], bool]) -> None:
        """Puts the kills that the last look has seen down to other programs, if all workers have survived them.

        The kernel counts a kill before it sends the signal, so a kill that is new in this look proves nothing yet.
        """
        if self._seen > self._explained and all_live():
            self._explained = self._seen
        self._seen = _count_in(self._file)


def oom_kills() -> int:
    """Returns the number of kills so far in this process's cgroup; 0 if that is not known."""
    return _count_in(own_counter(OWN_CGROUP.read_text())) if OWN_CGROUP.exists() else 0


def _count_in(file: Path | None) -> int:
    try:
        lines = file.read_text().splitlines() if file else []
    except OSError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith("oom_kill ")), 0)


def own_counter(cgroup: str, root: Path = CGROUPS) -> Path | None:
    """The file with the counter of a process's cgroup. The arguments are those of `hierarchies`."""
    for version, directories in hierarchies("memory", cgroup, root):
        # The cgroups in between also count the kills of other jobs.
        if version == 2:
            candidates = [directories[0] / "memory.events"]
        else:
            candidates = [directories[0] / "memory.oom_control", directories[-1] / "memory.oom_control"]
        for file in candidates:
            if file.exists():
                return file
    return None
