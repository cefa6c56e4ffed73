"""Recovers an agent's jobs after the agent restarts, whether or not their fork servers survived."""

from __future__ import annotations

import asyncio
import logging
import time

from seamark._protocol.messages import StopWorkers, StoreAddress
from seamarkd.agent.actions import orphans
from seamarkd.agent.actions.connect_keeper import READY_TIMEOUT
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessHandle
from seamarkd.agent.actions.keeper_client import REQUEST_TIMEOUT
from seamarkd.agent.actions.keepers import Keepers
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob
from seamarkd.agent.actions.start_store import StoreStarter
from seamarkd.agent.actions.start_workers import WorkerStarter
from seamarkd.agent.host.log_files import log_path
from seamarkd.agent.host.state_directory import JobRecord
from seamarkd.agent.keeper.base.requests import STORE_SLOT
from seamarkd.agent.rules.state import Job, Worker

log = logging.getLogger(__name__)

PATIENCE = 0.5
"""Seconds that a restarted agent waits for its fork servers before it serves requests. Most reply within 10 ms."""


class Recovery:
    """Recovers the jobs of one node.

    Args:
        context: the agent's shared state.
        keepers, exits, workers, stores: take over the recovered processes.
    """

    def __init__(
        self, context: AgentContext, keepers: Keepers, exits: Exits, workers: WorkerStarter, stores: StoreStarter
    ) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._keepers = keepers
        self._exits = exits
        self._workers = workers
        self._stores = stores

    async def recover(self, record: JobRecord) -> None:
        """Recovers one job from its record.

        Returns once the state of the job's workers is known, or after ``PATIENCE`` seconds with the recorded state.

        Code that needs the true state waits for `RunningJob.recovered`.
        """
        job = self._core.node.jobs[record.job.name] = record.job
        if not record.keeper_socket:
            # The earlier agent ended before it had started the job's keeper.
            self._perform(self._core.adopt(time.monotonic(), job, {}))
            return
        has_keeper = any(
            entry.process.pid and not entry.orphan for entry in (*job.workers.values(), *job.exited.values())
        )
        # A keeper with workers has finished its imports, and answers soon. Another one may still import torch.
        ready = any(entry.process.pid and not entry.orphan for entry in job.workers.values())
        timeout = REQUEST_TIMEOUT if ready else READY_TIMEOUT
        keeper_process = self._keepers.process_of(record)
        running = self._jobs.add(
            job.name,
            RunningJob(
                self._keepers.find(job.name, record.keeper_socket, keeper_process, timeout),
                record.keeper_socket,
                store=job.store_incarnation,
                store_process=record.store_process,
                keeper_process=keeper_process,
                adopted=True,
                recovered=asyncio.Event(),
            ),
        )
        running.hold_memory(keeper_process.pid, *(worker.process.pid for worker in job.workers.values()))
        for worker in [entry for entry in job.workers.values() if entry.orphan]:
            self._recover_orphan(job, running, worker)
        work = asyncio.ensure_future(self._finish(job, running, job.stopping))
        if has_keeper:
            await asyncio.wait([work], timeout=PATIENCE)
        if work.done():
            work.result()
        else:
            # Other jobs' workers need this agent now, and the other daemons its heartbeats.
            self._tasks.spawn(work)

    async def _finish(self, job: Job, running: RunningJob, stopped_before: StopWorkers | None) -> None:
        try:
            await self._recover(job, running, stopped_before)
        finally:
            running.recovered.set()

    async def _recover(self, job: Job, running: RunningJob, stopped_before: StopWorkers | None) -> None:
        connecting = running.keeper
        await self._jobs.directories.wait_for(job.spec.log_dir)
        processes: list[ProcessHandle] = []
        try:
            keeper = await connecting
            # A keeper that had only just started may not have had the job's memory before.
            running.hold_memory(keeper.ready.pid)
            processes = await keeper.list_processes()
        except KeeperError as error:
            log.error("job %s: its fork server is gone (%s); its workers keep running", job.name, error)
            self._perform(self._core.workers.keeper_lost(job.name))
            self._keepers.replace(job.name, running, connecting)
        ended: list[ProcessHandle] = []
        for handle in processes:
            if handle.process.slot == STORE_SLOT and handle.process.status is None:
                running.set_store(handle)
                if handle.process.incarnation == job.store_incarnation and not job.store.port:
                    self._stores.listens(job.name, handle.process)
            elif handle.process.status is not None:
                ended.append(handle)
            else:
                self._watch(job, running, handle)
        self._recover_logs(job, running)
        known = {handle.process.incarnation: (handle.process.id, handle.process.forked_at) for handle in processes}
        others = [entry for entry in (*job.workers.values(), *job.exited.values()) if entry.incarnation not in known]
        # The keeper doesn't know these workers: they are orphans, or have ended.
        unknown = [other for other in others if other.process.pid or other.incarnation in job.exited]
        for worker in unknown:
            if worker.incarnation in job.workers and worker.incarnation not in running.workers:
                self._recover_orphan(job, running, worker)
            known[worker.incarnation] = (worker.process, worker.forked_at)
        store_lost = running.store_handle is None and job.has_store and not self._recover_store(job, running)
        if store_lost and job.roster is None:
            job.store = StoreAddress()
        since = stopped_since(stopped_before, job.stopping)
        self._perform(self._core.adopt(time.monotonic(), job, known, stopping=since))
        for handle in ended:
            self._exits.exited(job.name, handle.process)
            handle.close()
        for worker in unknown:
            if worker.incarnation in job.workers and worker.incarnation not in running.workers:
                self._exits.unseen(job.name, worker)
        if store_lost and job.roster is not None:
            self._perform(self._core.stores.exited(job.name))
        self._jobs.write_record(job.name)
        for handle in processes:
            if handle.process.kind == "worker" and handle.process.status is None:
                self._tasks.spawn(self._workers.release(keeper, handle.process))
        log.info("job %s: recovered %d workers", job.name, len(running.workers))

    def _recover_logs(self, job: Job, running: RunningJob) -> None:
        roster = job.roster
        if roster is not None:
            running.logs = {
                worker.incarnation: log_path(roster.spec, slot, worker.generation)
                for worker in (*job.workers.values(), *job.exited.values())
                for slot in roster.slots
                if slot.member == worker.member
            }
            self._jobs.watch_logs(job.name)

    def _watch(self, job: Job, running: RunningJob, handle: ProcessHandle) -> None:
        self._workers.watch(job.name, running, handle)
        self._workers.watch_canaries(job.name, handle.process.incarnation)

    def _recover_orphan(self, job: Job, running: RunningJob, worker: Worker) -> None:
        """Resumes monitoring a worker whose fork server is gone. Does nothing if the worker has exited."""
        handle = orphans.open_process(worker.member, worker.incarnation, worker.process)
        if handle is not None:
            self._watch(job, running, handle)
            self._exits.watch_orphan(job.name, running, handle)

    def _recover_store(self, job: Job, running: RunningJob) -> bool:
        """Resumes monitoring a TCPStore server whose fork server is gone. Returns whether it is still running."""
        process = running.store_process
        handle = orphans.open_process(STORE_SLOT, job.store_incarnation, process) if process.pid else None
        running.set_store(handle)
        if handle is not None:
            self._exits.watch_orphan(job.name, running, handle)
        return handle is not None


def stopped_since(before: StopWorkers | None, now: StopWorkers | None) -> bool:
    """Whether an order to stop the job came while the agent was recovering it, so that the stop is under way.

    Args:
        before: the order in the job's record.
        now: the current order. Repeating the recorded order does not start a new stop.
    """
    return now is not None and (before is None or (now.final and not before.final))
