"""Rules for stopping a job on this node, and for deferring orders that arrive during the stop."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import JobAborted, KeepWarm, Message, PrepareJob, Roster, StopWorkers, WorkersStopped
from seamarkd.agent.rules.effects import Effect, EndGrace, Remember, SkipSave, StopJobHere, TellWorkers, ToCoordinator
from seamarkd.agent.rules.state import Job, Node

ABORT_PATIENCE = 3.0
"""Seconds that workers of an aborted job have to end by themselves, with the exit code that says why."""
LAST_GRACE = 5.0
"""Seconds for the last worker of a draining node to run its destructors, which run after its exit is reported."""


class Stops:
    """How jobs stop on this node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._deferred: dict[str, KeepWarm | PrepareJob | Roster] = {}
        """By job: an order for its next start here, which waits until the job has stopped."""
        self._restarts: dict[str, StopWorkers] = {}
        """By job: the coordinator's order to stop for a restart, while it awaits the answer."""
        self._handed_over: set[str] = set()
        """The jobs whose workers have left their state with other nodes, and whose stop only waits for storage."""

    def defer(self, job_name: str, order: KeepWarm | PrepareJob | Roster) -> None:
        """Keeps an order for a job that is being stopped here until it has stopped."""
        self._deferred[job_name] = order

    def cancel(self, job_name: str, *kinds: type[Message]) -> None:
        """Forgets the waiting order for a job, if it is of one of these kinds."""
        if isinstance(self._deferred.get(job_name), kinds):
            del self._deferred[job_name]

    def wants_save(self, job_name: str) -> bool:
        """Whether an emergency checkpoint should be saved when the job ends on this node."""
        order = self._order(job_name)
        return order is None or not (order.succeeded or order.no_save)

    def has_succeeded(self, job_name: str) -> bool:
        """Whether the job is being stopped because it has succeeded."""
        order = self._order(job_name)
        return order is not None and order.succeeded

    def skips_save(self, job_name: str) -> bool:
        """Whether the emergency checkpoint is skipped only because the user requested it."""
        order = self._order(job_name)
        return order is not None and order.no_save and not order.succeeded

    def _order(self, job_name: str) -> StopWorkers | None:
        return self._node.jobs[job_name].stopping if job_name in self._node.jobs else None

    def ordered(self, order: StopWorkers) -> list[Effect]:
        """Handles a stop order from the coordinator. It applies to workers, so a warm fork server keeps running."""
        job = self._node.jobs.get(order.job)
        # This order cancels earlier ones.
        self.cancel(order.job, PrepareJob, Roster)
        if job is None or job.warm:
            return [ToCoordinator(WorkersStopped(order.request, order.job, order.generation, unknown=not order.final))]
        if order.final:
            self._restarts.pop(job.name, None)
        else:
            self._restarts[job.name] = order
        effects = self.stop(order)
        if job.name in self._handed_over and order.goes_on:
            effects.append(SkipSave(job.name))
        return [*effects, *self._release(job)]

    def handed_over(self, job_name: str) -> list[Effect]:
        """Records that the job's workers have ended, and that the nodes which stay have their last snapshot."""
        job = self._node.jobs.get(job_name)
        if job is None:
            return []
        self._handed_over.add(job_name)
        # A new agent may learn that the job goes on before it has found the hand-over.
        skip = [SkipSave(job_name)] if job.stopping and job.stopping.goes_on else []
        return [*skip, *self._release(job)]

    def has_handed_over(self, job_name: str) -> bool:
        """Whether `handed_over` was called during the job's present stop."""
        return job_name in self._handed_over

    def _release(self, job: Job) -> list[Effect]:
        """Lets a job that was handed over restart, although this node still writes its emergency checkpoint."""
        if job.name not in self._handed_over or job.stopping is None or job.name not in self._restarts:
            return []
        order = self._restarts.pop(job.name)
        job.stopping = replace(job.stopping, request=0)
        return [ToCoordinator(WorkersStopped(order.request, order.job, order.generation))]

    def stop(self, order: StopWorkers) -> list[Effect]:
        """Stops all workers of a job."""
        job = self._node.jobs[order.job]
        was_asked = self._node.is_leaving(job.name)
        self._node.staying.discard(job.name)
        under_way = job.stopping is not None and (job.stopping.final or not order.final)
        job.ended = job.ended or order.final
        # An order without a number, such as the agent's own, must not replace one whose answer the coordinator awaits.
        request = order.request or (job.stopping.request if job.stopping else 0)
        no_save = order.no_save or self.skips_save(job.name)
        # An order to stop for good stays one, even if a weaker order follows.
        job.stopping = order = replace(order, request=request, final=job.ended, no_save=no_save)
        for worker in job.workers.values():
            worker.end_ordered = True
        if under_way:
            # The coordinator repeats an order after a restart. It gets its answer when the job has stopped.
            skip = [] if self.wants_save(job.name) else [SkipSave(job.name)]
            return [Remember(job.name), *skip, *([EndGrace(job.name)] if order.kill else [])]
        # Workers of a node that drains were asked before, and keep the time that they were given.
        grace = self._node.grace_of(job.name) if was_asked and job.workers else order.grace
        if order.abort and self._node.listening(job.name):
            told = TellWorkers(job.name, JobAborted(job.name, order.abort))
            stop = StopJobHere(job.name, order.generation, grace, order.final, ABORT_PATIENCE)
            return [Remember(job.name), told, stop]
        # Workers that were asked before may be saving, and KeyboardInterrupt would end that.
        interrupt = order.interrupt and not was_asked
        stop = StopJobHere(job.name, order.generation, grace, order.final, hangs=order.hangs, interrupt=interrupt)
        return [Remember(job.name), stop]

    def leave(self, job: Job) -> list[Effect]:
        """On a node that drains, stops the job's fork server and store once its last worker has ended."""
        if not self._node.is_leaving(job.name) or job.workers or job.ended or job.roster is None:
            return []
        return self.stop(StopWorkers(0, job.name, job.roster.generation, LAST_GRACE, final=True))

    def stopped(self, job_name: str, *, final: bool) -> tuple[list[Effect], Message | None]:
        """Records that the job has stopped on this node. Returns the effects and any order deferred until now."""
        job = self._node.jobs.get(job_name)
        if job is None or job.stopping is None or (job.stopping.final and not final):
            # In the last case an order to stop for good came in between, and is being carried out.
            return [], None
        order = job.stopping
        job.stopping = None
        self._restarts.pop(job_name, None)
        self._handed_over.discard(job_name)
        if order.final:
            del self._node.jobs[job_name]
        deferred = self._deferred.pop(job_name, None)
        done = ToCoordinator(WorkersStopped(order.request, order.job, order.generation))
        return [Remember(job_name), *([] if job.warm else [done])], deferred
