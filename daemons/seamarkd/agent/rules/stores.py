"""A job's TCPStore service on this node: started, restarted when it dies, and given up when it moves."""

from __future__ import annotations

from seamark._protocol.messages import PrepareFailed, PrepareJob, Roster, StoreAddress, StoreLost, StoreReady
from seamarkd.agent.rules.effects import Effect, Remember, StartKeeper, StartStore, ToCoordinator, ToLighthouse
from seamarkd.agent.rules.reports import Reports
from seamarkd.agent.rules.state import Job, Node
from seamarkd.agent.rules.stops import Stops


class Stores:
    """The TCPStore services of one node's jobs."""

    def __init__(self, node: Node, reports: Reports, stops: Stops) -> None:
        self._node = node
        self._reports = reports
        self._stops = stops

    def prepare(self, order: PrepareJob) -> list[Effect]:
        """Starts the job's fork server, and its store if that belongs here, before the workers.

        A coordinator that was restarted repeats the order with another request number.
        """
        job = self._node.jobs.setdefault(order.spec.name, Job(order.spec.name, order.spec))
        if job.ended:
            self._stops.defer(job.name, order)
            return []
        job.prepare_request = order.request
        if not job.workers:
            # The record may be that of an earlier job of this name.
            job.spec = order.spec
        if not order.store:
            return [StartKeeper(job.name)]
        if job.has_store:
            return [ToCoordinator(self._ready(job))]
        if job.store_incarnation:
            return []
        # The address that a roster named is that of another node.
        job.store, job.master_port = StoreAddress(), 0
        job.store_incarnation = self._node.new_incarnation()
        return [Remember(job.name), StartStore(job.name, job.store_incarnation, order.spec.master_port)]

    def started(self, job_name: str, address: StoreAddress, master_port: int) -> list[Effect]:
        """Records the address of a newly started TCPStore server and reports it to the coordinator."""
        job = self._node.jobs[job_name]
        job.store = address
        job.master_port = master_port
        return [Remember(job_name), ToCoordinator(self._ready(job))]

    def failed(self, job_name: str, reason: str, *, killed: bool = False) -> list[Effect]:
        """Reports that the fork server or TCPStore server failed to start. The coordinator may repeat the order.

        ``killed``: the fork server was killed while it started, so another try may succeed.
        """
        job = self._node.jobs.get(job_name)
        if job is None:
            return []
        job.store_incarnation = ""
        return [
            Remember(job_name),
            ToCoordinator(PrepareFailed(job.prepare_request, job_name, f"node {self._node.name}: {reason}", killed)),
        ]

    def interrupted(self, job_name: str, reason: str) -> list[Effect]:
        """Reports an unexpected exception in the agent or a fork server. ``job_name`` is empty if no job is known."""
        jobs = self._node.jobs
        first_starts = [name for name, job in jobs.items() if job.roster is None or job.roster.generation == 0]
        reason = f"node {self._node.name}: {reason}"
        effects: list[Effect] = []
        for name in [job_name] if job_name else first_starts:
            if name in jobs and jobs[name].warm:
                continue
            effects.append(ToCoordinator(PrepareFailed(0, name, reason, unexpected=True)))
        return effects

    def exited(self, job_name: str) -> list[Effect]:
        """Restarts a TCPStore server that has died, on the same port."""
        job = self._node.jobs[job_name]
        if job.ended or job.roster is None or not job.has_store:
            return []
        job.store_incarnation = self._node.new_incarnation()
        return [Remember(job_name), StartStore(job.name, job.store_incarnation, job.master_port)]

    def restarted(self, now: float, job_name: str, detected_at: float) -> list[Effect]:
        """Reports a restarted TCPStore. It is empty, so the lighthouse has all ranks recreate their process groups."""
        job = self._node.jobs[job_name]
        if job.roster is None:
            return []
        job.store = StoreAddress(job.store.host, job.store.port, job.store_incarnation)
        report = StoreLost(self._reports.next_request(), job.name, job.roster.generation, job.store, detected_at)
        job.store_loss = report
        return [Remember(job_name), self._reports.send(now, ToLighthouse(report))]

    def named(self, job: Job, roster: Roster) -> None:
        """Takes a new roster, and its store's address unless the store is on this node and may still be starting."""
        # A node that joins a running job may be asked for the next store while the roster still names the lost one.
        joins = job.roster is None and roster.running
        job.roster = roster
        here = bool(job.store_incarnation) and (joins or roster.store_node in ("", self._node.name))
        if not here:
            job.store, job.store_incarnation, job.master_port = roster.store, "", 0

    def moved(self, job: Job, roster: Roster) -> list[Effect]:
        """Adopts the TCPStore that replaces one whose host was lost. The new store may run on this node."""
        job.roster = roster
        if job.store.incarnation != roster.store.incarnation:
            job.store = roster.store
            job.store_incarnation, job.master_port = "", 0
        return [Remember(job.name)]

    def _ready(self, job: Job) -> StoreReady:
        return StoreReady(job.prepare_request, job.name, job.store.host, job.master_port, job.store)
