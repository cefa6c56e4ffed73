"""Reports which of the user's source files this node's jobs run, so that the coordinator can warn about changes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from seamark._base.source_files import read_log
from seamark._protocol.messages import JobCode, Join, Message, Welcome, WorkerExited
from seamarkd.agent.actions.running_jobs import AgentContext
from seamarkd.agent.keeper.server.job_code import SOURCES

LOOK_INTERVAL = 1.0
FIRST_LOOK = 0.05
"""Seconds from a worker's start to the first source file check. By then it has read its script but is not training."""


class CodeChecks:
    """Reports the digests of the user's source files to the coordinator.

    Args:
        context: the agent's shared state.
        directory: where a job's workers log the files that they load.
        tell: sends a message to the coordinator.
    """

    def __init__(
        self, context: AgentContext, directory: Callable[[str], Path], tell: Callable[[Message], None]
    ) -> None:
        self._node = context.core.node
        self._jobs = context.jobs
        self._directory = directory
        self._tell = tell

    def on_coordinator_message(self, message: Message) -> None:
        """Reports all files again after a ``Welcome``, because the coordinator keeps them only in memory."""
        if isinstance(message, Welcome):
            for name, running in self._jobs.items():
                running.sources_size = 0
                self.look(name)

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
        path = self._directory(name) / SOURCES
        try:
            if path.stat().st_size == running.sources_size:
                return
            content = path.read_bytes()
        except OSError:
            return  # No worker has begun yet.
        running.sources_size = len(content)
        sources, changed = read_log(content)
        self._tell(JobCode(name, self._node.name, job.roster.generation, sources, changed))
