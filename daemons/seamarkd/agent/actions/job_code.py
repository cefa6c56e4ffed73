"""The user's files that this node's jobs run. The coordinator hears of changes, and their copies outlast a pause."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from seamark._base.source_files import read_log
from seamark._protocol.messages import JobCode, Join, Message, Roster, StopWorkers, Welcome, WorkerExited
from seamarkd.agent.actions.running_jobs import AgentContext
from seamarkd.agent.host.state_directory import JobRecords
from seamarkd.agent.keeper.server.job_code import KEPT, SOURCES

LOOK_INTERVAL = 1.0
FIRST_LOOK = 0.05
"""Seconds from a worker's start to the first source file check. By then it has read its script but is not training."""


class CodeChecks:
    """Reports the digests of the user's source files to the coordinator.

    Args:
        context: the agent's shared state.
        records: has the directory in which a job's workers log and copy the files that they load.
        tell: sends a message to the coordinator.
    """

    def __init__(self, context: AgentContext, records: JobRecords, tell: Callable[[Message], None]) -> None:
        self._node = context.core.node
        self._jobs = context.jobs
        self._records = records
        self._tell = tell

    def on_coordinator_message(self, message: Message) -> None:
        """Reports all files again to a new coordinator, and keeps the copies of a job that will return."""
        match message:
            case Welcome():
                for name, running in self._jobs.items():
                    running.sources_size = 0
                    self.look(name)
            case StopWorkers(job=name, returns=True):
                job = self._node.jobs.get(name)
                if job is not None and job.roster is not None:
                    self._records.set_aside(name, job.roster.submission, self._records.code(name) / KEPT)
            case StopWorkers(job=name, final=True):
                self._records.drop_aside(name)
            case Roster(job=name):
                self._records.take_back(name, message.submission, self._records.code(name) / KEPT)

    def before_sending(self, message: Message) -> None:
        """Checks a job's files, so that the user hears of a change before the affected rank joins a quorum."""
        if isinstance(message, Join | WorkerExited):
            self.look(message.job)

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
        job = self._node.jobs.get(name)
        running = self._jobs.get(name)
        if job is None or job.roster is None or running is None:
            return
        path = self._records.code(name) / SOURCES
        try:
            if path.stat().st_size == running.sources_size:
                return
            content = path.read_bytes()
        except OSError:
            return  # No worker has begun yet.
        running.sources_size = len(content)
        sources, changed = read_log(content)
        self._tell(JobCode(name, self._node.name, job.roster.generation, sources, changed))
