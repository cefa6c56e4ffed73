"""Reports which code this node's jobs run, and holds back workers whose Seamark version differs from their job's.

A fork server normally imports Seamark from a per-job copy (``keeper/server/job_code.py``), so its code needs to be
accepted only once. A fork server of an earlier release has no copy, so after each fault the agent checks whether an
upgrade has replaced its files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from seamark._base.source_files import read_log
from seamark._protocol.messages import CodeAccepted, JobCode, Join, MemberFaulted, Message, Welcome, WorkerExited
from seamarkd.agent.actions.keeper_answers import Ready
from seamarkd.agent.actions.running_jobs import AgentContext, RunningJob
from seamarkd.agent.host.installation import was_replaced
from seamarkd.agent.keeper.server.job_code import SOURCES, UNKNOWN
from seamarkd.agent.rules.effects import Remember
from seamarkd.agent.rules.reports import RESEND_INTERVAL
from seamarkd.agent.rules.state import Job

REPLACED = "replaced"
"""Placeholder digest meaning that new workers would mix the fork server's loaded modules with upgraded files."""
LOOK_INTERVAL = 1.0
FIRST_LOOK = 0.05
"""Seconds from a worker's start to the first source file check. By then it has read its script but is not training."""


class CodeChecks:
    """Reports the Seamark digest and the user's source files of this node's jobs to the coordinator.

    Args:
        context: the agent's shared state.
        directory: where a job's fork server has the copy of Seamark and the log of the user's files.
        tell: sends a message to the coordinator.
    """

    def __init__(
        self, context: AgentContext, directory: Callable[[str], Path], tell: Callable[[Message], None]
    ) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._directory = directory
        self._tell = tell
        self._coordinator_checks: bool | None = None
        """Whether the coordinator checks job code. False for earlier releases, None until a coordinator replies."""

    async def admit(self, name: str, running: RunningJob, keeper: Ready, wanted: Callable[[], bool]) -> None:
        """Waits until the coordinator accepts this fork server's Seamark code, or ``wanted`` returns False.

        If the coordinator rejects the code, it does not reply, but restarts the job with new fork servers.
        """
        job = self._core.node.jobs.get(name)
        if job is None:
            return
        async with running.admission:
            digest = await self._digest(job, running, keeper)
            while job.code != digest and wanted():
                if self._coordinator_checks is False:
                    # What was accepted before stays, so that a newer coordinator is asked the next time.
                    self._accept(job, job.code or digest)
                    return
                running.code_accepted.clear()
                self._report(job, asks=digest, not_copied=keeper.not_copied)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(running.code_accepted.wait(), RESEND_INTERVAL)

    def heard(self, message: Message) -> None:
        """Handles the coordinator's ``Welcome`` and ``CodeAccepted`` messages."""
        if isinstance(message, Welcome):
            self._coordinator_checks = True
            for name, each in self._jobs.items():
                each.sources_size = -1
                self.look(name)
                self._tasks.spawn(self._check_ahead(name, each))
        elif isinstance(message, CodeAccepted):
            job, running = self._core.node.jobs.get(message.job), self._jobs.get(message.job)
            if job is not None and running is not None:
                self._accept(job, message.digest)
                running.code_accepted.set()

    def before_sending(self, message: Message) -> None:
        """Runs the code checks triggered by an outgoing message.

        This ensures that the user is told about a changed file before the affected rank joins a quorum.
        """
        if isinstance(message, Join | WorkerExited):
            self.look(message.job)
        elif isinstance(message, MemberFaulted):
            self._tasks.spawn(self._check_after_fault(message.job))

    def worker_started(self, name: str) -> None:
        """Schedules a source file check, since a worker without the wrapper sends no message to trigger one."""
        asyncio.get_running_loop().call_later(FIRST_LOOK, self.look, name)

    def look_at_all(self) -> float:
        """Checks the source files of all jobs. Returns the seconds until the next check."""
        for name, _ in self._jobs.items():
            self.look(name)
        return LOOK_INTERVAL

    def look(self, name: str) -> None:
        """Reports the user's source files to the coordinator if the job's workers have loaded new ones."""
        job, running = self._core.node.jobs.get(name), self._jobs.get(name)
        if job is None or running is None or not self._coordinator_checks:
            return
        path, content = self._directory(name) / SOURCES, b""
        try:
            if os.path.getsize(path) == running.sources_size:
                return
            content = path.read_bytes()
        except OSError:
            # No worker has begun yet, or the keeper is of an earlier release.
            if running.sources_size == 0:
                return
        running.sources_size = len(content)
        self._report(job, content)

    @staticmethod
    async def _digest(job: Job, running: RunningJob, keeper: Ready) -> str:
        """Returns the digest of the Seamark code that a new worker of this fork server would run."""
        if not keeper.copied and running.replaced_under != keeper.pid:
            is_older = running.adopted and keeper.code == UNKNOWN
            if await was_replaced(job.spec, keeper.start_time, is_older=is_older):
                running.replaced_under = keeper.pid
        return REPLACED if running.replaced_under == keeper.pid else keeper.code

    async def _check_ahead(self, name: str, running: RunningJob) -> None:
        """Checks whether an upgrade has replaced the Seamark files of an adopted job, before any fault occurs.

        Daemons restart after an upgrade. Checking only after a fault would let the ranks fail several times.
        """
        job = self._core.node.jobs.get(name)
        if job is not None and running.adopted:
            await self._digest(job, running, (await running.keeper).ready)

    async def _check_after_fault(self, name: str) -> None:
        """Rechecks a job's Seamark code after a fault.

        Ranks without a per-job copy may have failed because they imported an upgraded module, and would fail again.
        """
        job, running = self._core.node.jobs.get(name), self._jobs.get(name)
        if job is not None and running is not None:
            keeper = await running.keeper
            await self.admit(name, running, keeper.ready, lambda: not job.ended and job.stopping is None)

    def _accept(self, job: Job, digest: str) -> None:
        job.code = digest
        self._perform([Remember(job.name)])

    def _report(self, job: Job, sources: bytes = b"", *, asks: str = "", not_copied: str = "") -> None:
        if self._coordinator_checks and job.roster is not None:
            first, changed = read_log(sources)
            node, generation = self._core.node.name, job.roster.generation
            self._tell(JobCode(job.name, node, generation, job.code, asks, not_copied, first, changed))
