"""Rules for acting as a warm spare, and for keeping a draining node's ranks running until a spare is ready.

A warm job runs elsewhere and has a fork server but no workers on this node. Its state is reported only through
``WarmReport``, so that problems here can't disturb the job. It becomes an ordinary job when the coordinator first
places ranks here.
"""

from __future__ import annotations

import math

from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._protocol.messages import JobSpec, KeepWarm, StopWorkers, WarmOrder, WarmReport, WarmState
from seamarkd.agent.rules.effects import Effect, Remember, TellImports, ToCoordinator, WarmUp
from seamarkd.agent.rules.state import Job, Node
from seamarkd.agent.rules.stops import Stops
from seamarkd.common.worker_exits import PREEMPTION_GRACE

LONGEST_STAY = 120.0
"""Maximum seconds that ranks keep training after a drain order while their next node is prepared."""
ANSWER_TIMEOUT = 5.0
"""Seconds that the ranks of a draining node keep training if no coordinator responds."""


def time_to_stay(grace: float, time_to_save: float = PREEMPTION_GRACE) -> float:
    """Returns the seconds of a preemption grace period that may be spent preparing another node.

    Workers keep at least two thirds of the grace period to save, and never less than they get after SIGTERM.
    """
    return max(0.0, min(grace / 3, grace - time_to_save))


class Spares:
    """Tracks the jobs for which this node is a warm spare, and the jobs that keep running while it drains."""

    def __init__(self, node: Node, stops: Stops) -> None:
        self._node = node
        self._stops = stops
        self._has_coordinator = False
        self._stay_until = self._answer_by = self._gone_at = math.inf

    def welcomed(self) -> list[Effect]:
        """Handles the coordinator's ``Welcome``."""
        self._has_coordinator = True
        self._answer_by = math.inf
        return self._report()

    def ordered(self, now: float, order: WarmOrder) -> list[Effect]:
        """Carries out an order of the coordinator."""
        if order.action == "tell-imports":
            return [TellImports(order.job)]
        if order.action == "move":
            self._shorten_grace(now)
            return [*self.move(order.job), *self._report()]
        self._stops.cancel(order.job, KeepWarm)
        return [*self.give_up(order.job), *self._report()]

    # --- warm jobs -----------------------------------------------------------------------------------------

    def keep_warm(self, order: KeepWarm) -> list[Effect]:
        """Starts a job's fork server, and its standby processes once the order has their imports."""
        effects = self._make_way(order.spec)
        job = self._node.jobs.get(order.job)
        if self._node.draining or (job is not None and not job.warm and not job.ended):
            return [*effects, *self._report(failed=order.job)]
        if job is not None and job.ended:
            self._stops.defer(order.job, order)
            return effects
        job = self._node.jobs.setdefault(order.job, Job(order.job, order.spec, warm="starting"))
        if order.imports is not None:
            job.warm = "starting"
        return [WarmUp(order), *self._report()]

    def is_warm(self, name: str) -> bool:
        """Whether this node has only a warm fork server of the job, or is ending one."""
        return name in self._node.jobs and bool(self._node.jobs[name].warm)

    def ready(self, name: str) -> list[Effect]:
        """Reports a warm job as ready once its fork server and standby processes have finished importing."""
        if not self.is_warm(name):
            return []
        self._node.jobs[name].warm = "ready"
        return self._report()

    def failed(self, name: str) -> list[Effect]:
        """Reports that a warm fork server failed to start or exited. Only the coordinator can have it restarted."""
        effects = self.give_up(name)
        return [*effects, *self._report(failed=name)] if effects else []

    def take(self, spec: JobSpec) -> list[Effect]:
        """Turns a warm job into an ordinary one, reusing its fork server, when its ranks or store are placed here."""
        effects = self._make_way(spec)
        job = self._node.jobs.get(spec.name)
        if job is None or not job.warm or job.ended:
            return effects
        job.warm = ""
        return [Remember(job.name), *self._report()]

    def give_up(self, name: str) -> list[Effect]:
        """Ends a warm fork server. Does nothing to a job that has ranks here."""
        if not self.is_warm(name) or self._node.jobs[name].ended:
            return []
        return self._stops.stop(StopWorkers(0, name, 0, 0.0, final=True))

    def recovered(self, name: str) -> list[Effect]:
        """Stops a warm fork server left by a previous agent, because its state is unknown."""
        return [*self.give_up(name), *self._report()]

    def _make_way(self, spec: JobSpec) -> list[Effect]:
        """Stops a warm fork server of an earlier job of the same name, whose interpreter or environment may differ."""
        return self.give_up(spec.name) if self.is_warm(spec.name) and self._node.spec(spec.name) != spec else []

    def _give_up_all(self) -> list[Effect]:
        return [effect for name in list(self._node.jobs) for effect in self.give_up(name)]

    # --- a drain -------------------------------------------------------------------------------------------

    def drain(self, now: float, reason: str) -> list[Effect]:
        """Drains the node on request. With no deadline, workers get their full grace period after awaiting a spare."""
        if self._node.draining:
            return self._node.drain(reason, staying=self._node.staying)
        return self._drain(now, reason, PREEMPTION_GRACE, LONGEST_STAY)

    def notice(self, now: float, reason: str, grace: float, *, at_once: bool = False) -> list[Effect]:
        """Drains the node for a preemption, giving workers ``grace`` seconds to exit.

        With ``at_once``, no job keeps training while a spare is prepared.
        """
        self._gone_at = now + grace
        if self._node.staying:
            self._node.grace = grace
        times = [SAVE_TIMEOUT.read_or_default(job.spec.env) for job in self._node.jobs.values() if job.workers]
        stay = 0.0 if at_once else time_to_stay(grace, max([PREEMPTION_GRACE, *times]))
        return self._drain(now, reason, grace, stay)

    def undrain(self) -> list[Effect]:
        """Accepts workers again. Ranks waiting for a spare keep running, unless the host is being preempted."""
        moves = self._move_all() if self._gone_at < math.inf else []
        return [*moves, *self._node.undrain()]

    def tick(self, now: float) -> list[Effect]:
        """Asks the workers of a draining node to save and exit once the wait for a warm spare has timed out."""
        if not self._node.staying:
            return []
        self._shorten_grace(now)
        return [*self._move_all(), *self._report()] if now >= min(self._stay_until, self._answer_by) else []

    def move(self, name: str) -> list[Effect]:
        """Asks the workers of a job that kept running during the drain to save and exit."""
        if name not in self._node.staying:
            return []
        return [*self._node.end_workers(name), *self._stops.leave(self._node.jobs[name])]

    def _drain(self, now: float, reason: str, grace: float, stay: float) -> list[Effect]:
        node = self._node
        working = node.staying if node.draining else {name for name, job in node.jobs.items() if _trains(job)}
        self._stay_until = min(self._stay_until, now + stay) if node.draining else now + stay
        self._answer_by = now + ANSWER_TIMEOUT
        staying = working if stay and self._has_coordinator else set()
        return [*node.drain(reason, grace, staying), *self._give_up_all()]

    def _shorten_grace(self, now: float) -> None:
        if self._node.staying:
            self._node.grace = max(PREEMPTION_GRACE, min(self._node.grace, self._gone_at - now))

    def _move_all(self) -> list[Effect]:
        return [effect for name in sorted(self._node.staying) for effect in self.move(name)]

    def _report(self, failed: str = "") -> list[Effect]:
        if not self._has_coordinator:
            return []
        jobs: dict[str, WarmState] = {
            name: job.warm for name, job in self._node.jobs.items() if job.warm and not job.ended
        }
        if failed:
            jobs[failed] = "failed"
        return [ToCoordinator(WarmReport(self._node.name, jobs, sorted(self._node.staying)))]


def _trains(job: Job) -> bool:
    return bool(job.workers) and not any(worker.lost or worker.end_ordered for worker in job.workers.values())
