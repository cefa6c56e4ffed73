"""Prepares this node as a warm spare for jobs running elsewhere, and reports what local workers import.

A warm spare runs the job's fork server and standby processes.
"""

from __future__ import annotations

import asyncio
import logging

from seamark._protocol.messages import LONGEST_IMPORTS, JobImports, KeepWarm
from seamarkd.agent.actions.keeper_answers import KeeperError
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.keepers import Keepers
from seamarkd.agent.actions.running_jobs import AgentContext
from seamarkd.agent.actions.start_workers import WorkerStarter
from seamarkd.agent.rules.effects import ToCoordinator

log = logging.getLogger(__name__)

LOOK_INTERVAL = 0.1
"""Seconds between polls for the readiness of standby processes. The fork server gets no event for it."""
QUIET_SECONDS = 1.0
"""Seconds without a new import after which a worker's imports count as complete."""


class WarmSpares:
    """Manages the fork servers of jobs for which this node is a warm spare.

    Args:
        context: the agent's shared state.
        keepers: start the processes.
        workers: knows what the ranks of a job would be started with.
    """

    def __init__(self, context: AgentContext, keepers: Keepers, workers: WorkerStarter) -> None:
        self._core, self._jobs, _, self._perform = context
        self._keepers = keepers
        self._workers = workers
        self._telling: set[str] = set()

    async def warm_up(self, order: KeepWarm) -> None:
        """Starts the fork server. If the order lists imports, also starts standbys and reports when they are ready."""
        job = self._core.node.jobs.get(order.job)

        def is_wanted() -> bool:
            return job is not None and self._core.node.jobs.get(order.job) is job and bool(job.warm) and not job.ended

        try:
            if not is_wanted():
                return
            keeper = await self._keepers.of(order.job).keeper
            if order.imports is None or not is_wanted():
                return
            await keeper.expect_workers(self._workers.expected(order), order.imports)
            while is_wanted() and not await keeper.are_standbys_ready():
                await asyncio.sleep(LOOK_INTERVAL)
        except Exception as error:  # no failure of a warm keeper may reach its job
            if is_wanted():
                log.warning("job %s: this node can't be its warm spare: %s", order.job, error)
                self._perform(self._core.spares.failed(order.job))
            return
        if is_wanted():
            log.info("job %s: this node is its warm spare", order.job)
            self._perform(self._core.spares.ready(order.job))

    async def tell_imports(self, job: str) -> None:
        """Waits until a worker of the job has finished importing, then sends its import log to the coordinator."""
        if job in self._telling:
            return
        self._telling.add(job)
        running, imports = self._jobs.get(job), ""
        try:
            imports = await _settled_imports(await running.keeper) if running is not None else ""
        except (KeeperError, OSError) as error:
            log.info("job %s: its warm spares import only the modules that the fork server preloads: %s", job, error)
        finally:
            self._telling.discard(job)
        if job in self._core.node.jobs:
            self._perform([ToCoordinator(JobImports(job, imports if len(imports) <= LONGEST_IMPORTS else ""))])


async def _settled_imports(keeper: KeeperClient) -> str:
    before = None
    while (imports := await keeper.imports()) is None or imports != before:
        before = imports
        await asyncio.sleep(QUIET_SECONDS)
    return imports
