"""Follows killed processes on a host with GPUs until they are gone, because only then is their GPU memory free.

The kernel first unpins a process's host memory, which takes over 30 s for a few hundred GB. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection

LOOK_SECONDS = 1.0
TOLD_AFTER_SECONDS = 5.0
GIVE_UP_SECONDS = 300.0
"""Longer than torchrun waits for eight ranks, and shorter than other hosts wait in ``init_process_group``."""


class SlowExits:
    """The processes of a job that exit or were killed, and what the user has been told about them."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}
        self._told_of: float | None = None
        """When the wait began of which the user knows."""
        self._job_ends = False

    @property
    def pids(self) -> Collection[int]:
        """The processes of the last `update`."""
        return self._since.keys()

    @property
    def is_slow(self) -> bool:
        """Whether a wait is under way of which the user knows."""
        return self._told_of is not None

    def end_job(self) -> None:
        """Records that the job's end waits from now on, so that the next job finds its GPUs free."""
        if not self._job_ends:
            self._job_ends = True
            self._told_of = None

    def update(self, now: float, exiting: Collection[int]) -> None:
        """Records which processes still exit."""
        self._since = {pid: self._since.get(pid, now) for pid in exiting}

    def awaited(self, now: float) -> list[int]:
        """The processes for which a new worker or the job's end waits. One that is stuck delays only one restart."""
        return sorted(pid for pid, since in self._since.items() if now - since < GIVE_UP_SECONDS)

    def news(self, now: float) -> str:
        """Returns a sentence for the user once a wait has become long, and when it is over. Otherwise it is empty."""
        awaited = self.awaited(now)
        if self._told_of is None:
            began = min((self._since[pid] for pid in awaited), default=now)
            if now - began < TOLD_AFTER_SECONDS:
                return ""
            self._told_of = began
            waiter = "the job's end" if self._job_ends else "the restart"
            return (
                f"{waiter} waits up to {GIVE_UP_SECONDS:g} s for the GPU memory of ended ranks, which the kernel "
                f"still frees ({_named(awaited)})"
            )
        if awaited:
            return ""
        seconds = now - self._told_of
        self._told_of = None
        if not self._since:
            return f"the GPU memory is free after {seconds:.0f} s"
        return (
            f"ended ranks are stuck in the kernel after {seconds:.0f} s ({_named(self.pids)}), so new ranks may "
            "find their GPU full. Check the GPU's driver and the file systems of this host"
        )


def _named(pids: Collection[int]) -> str:
    return f"pid {', '.join(map(str, sorted(pids)))}"
