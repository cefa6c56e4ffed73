"""Counts the processes that the kernel's OOM killer has killed in this process's cgroup."""

from __future__ import annotations

from pathlib import Path

CGROUPS, OWN_CGROUP = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


class OomKills:
    """The counter ``oom_kill`` of the cgroup that has an agent, its fork servers and their workers.

    Args:
        file: ``memory.events`` (cgroup v2) or ``memory.oom_control`` (v1); None if the cgroup has neither.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._last = _count_in(file)

    def rose(self) -> bool:
        """Whether the counter has risen since the last call."""
        before, self._last = self._last, _count_in(self._file)
        return self._last > before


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
    """The file with the counter of a process's cgroup.

    Args:
        cgroup: the content of ``/proc/<pid>/cgroup``.
        root: where cgroups are mounted.
    """
    for line in cgroup.splitlines():
        _, controllers, path = line.split(":", 2)
        relative = path.lstrip("/")
        candidates = [root / relative / "memory.events"] if not controllers else []
        if "memory" in controllers.split(","):
            candidates = [root / "memory" / relative / "memory.oom_control", root / "memory" / "memory.oom_control"]
        for file in candidates:
            if file.exists():
                return file
    return None
