"""Decides when this node saves the snapshots of a job that waits for another host.

Spot machines are often reclaimed together, and some schedulers end all hosts once one is lost. The snapshots would then
be lost, although the hosts have had nothing else to do.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec import Struct

from seamarkd.agent.rules.effects import Effect, SaveWhileWaiting
from seamarkd.agent.rules.state import Node

SAVE_AFTER = 5.0
"""Seconds of waiting after which the snapshots of living ranks are saved. Most shorter silences end by themselves."""
OVER_AFTER = 3.0
"""Seconds without news of a wait after which it is over. The wait for a replacement follows that for a silent host."""
MASTER_SILENT = 2.0
"""Seconds without an answer to a heartbeat after which the master counts as silent."""


class JobWait(Struct):
    """When a job's wait has begun and was last confirmed, and whether its save has been started."""

    since: float
    confirmed_at: float
    saves: bool = False


class Waiting:
    """The waits of this node's jobs."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._waits: dict[str, JobWait] = {}
        self._heard_at = math.inf

    def heard(self, now: float, waiting: Collection[str]) -> list[Effect]:
        """Handles the coordinator's list of the jobs that wait for a host."""
        self._heard_at = now
        return self._update(now, waiting)

    def check_master(self, now: float) -> list[Effect]:
        """Lets all jobs wait while the coordinator is silent. Call it only if that runs on one of the job's hosts."""
        return self._update(now, self._node.jobs) if now - self._heard_at > MASTER_SILENT else []

    def _update(self, now: float, waiting: Collection[str]) -> list[Effect]:
        effects: list[Effect] = []
        for name in waiting:
            if (job := self._node.jobs.get(name)) is not None and not job.ended and not job.warm:
                wait = self._waits.setdefault(name, JobWait(now, now))
                wait.confirmed_at = now
                if not wait.saves and (now - wait.since >= SAVE_AFTER or not job.workers):
                    wait.saves = True
                    effects.append(SaveWhileWaiting(name, waits=True))
        for name in [name for name, wait in self._waits.items() if now - wait.confirmed_at > OVER_AFTER]:
            job = self._node.jobs.get(name)
            # Without workers the save is in nobody's way. The fork server cancels it when it starts the next ones.
            if self._waits.pop(name).saves and job is not None and job.workers and job.stopping is None:
                effects.append(SaveWhileWaiting(name, waits=False))
        return effects
