"""Finds directories of jobs whose file system hangs, such as a share whose server is gone.

A call on such a directory blocks its thread, so each directory is tried on a separate thread. The agent checks a job's
directory before it uses it: a blocked agent sends no heartbeats, and its node would be lost for all other jobs too.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from pathlib import Path
from typing import NamedTuple

from seamark._base.urls import is_url
from seamark._protocol.messages import RankReport, SaveReport
from seamarkd.agent.rules.state import Node

INTERVAL = 5.0
PROBLEM_AFTER = 10.0
"""Seconds without a response after which ``seamark status`` reports the directory as a problem."""
PATIENCE = 2.0
"""Maximum seconds that the agent blocks on an unresponsive directory, once per outage."""
POLL = 0.1


def try_directory(directory: str, write: bool) -> None:
    """Blocks until the directory's file system responds, even with an error. A ``write`` probe leaves no file."""
    with contextlib.suppress(OSError, ValueError):
        # Network file systems lack O_TMPFILE, but they forward statvfs to their server.
        os.statvfs(directory)
        if write:
            os.close(os.open(directory, os.O_TMPFILE | os.O_WRONLY, 0o600))


class Attempt(NamedTuple):
    """A call of ``try_directory``, and when it began."""

    thread: threading.Thread
    began: float


class DirectoryWatch:
    """Watches the directories of a node's jobs: for logs, for checkpoints, and the working directory.

    Args:
        node: the jobs, and where their problems go.
        own: a directory of the agent; empty: none. The agent needs that disk anyway, so it does not probe it before
            each use, which would delay the replacement of a rank.
    """

    def __init__(self, node: Node, own: str = "") -> None:
        self._node = node
        self._own = own
        self._attempts: dict[str, Attempt] = {}
        self._saves: dict[str, str] = {}
        """By job: the directory to which a rank of this node saves. The script may have chosen it."""

    def heard(self, message: RankReport) -> None:
        """Records the checkpoint directory named in a rank's save report."""
        if isinstance(message.report, SaveReport):
            self._saves[message.job] = message.report.directory

    def look(self) -> float:
        """Reports hung directories and probes the others again. Returns the seconds until the next check."""
        jobs = self._node.jobs
        self._saves = {name: directory for name, directory in self._saves.items() if name in jobs}
        written = {
            directory: name
            for name, job in jobs.items()
            for directory in (job.spec.log_dir, job.spec.checkpoint_dir, self._saves.get(name))
            if directory and not is_url(directory)
        }
        # Nothing is written to a working directory, because editors and other tools watch it for changes.
        users = {job.spec.cwd: name for name, job in jobs.items()} | written
        for directory, attempt in list(self._attempts.items()):
            hangs, waited = attempt.thread.is_alive(), time.monotonic() - attempt.began
            sentence = ""
            if hangs and waited >= PROBLEM_AFTER and directory in users:
                what = "a write to" if directory in written else "a look at"
                sentence = f"{what} {directory} has not returned for {waited:.0f} s (job {users[directory]})"
            self._node.set_problem(f"directory {directory}", sentence)
            if not hangs:
                del self._attempts[directory]
        for directory in users:
            self._attempt(directory, write=directory in written)
        return INTERVAL

    def answers(self, directory: str) -> bool:
        """Whether the agent can use the directory now."""
        if self._own and Path(directory).is_relative_to(self._own):
            return True
        attempt = self._attempt(directory, write=False)
        attempt.thread.join(max(0.0, attempt.began + PATIENCE - time.monotonic()))
        return not attempt.thread.is_alive()

    async def wait_for(self, *directories: str) -> None:
        """Waits until all directories respond. Does not yield to the event loop if they respond promptly."""
        for directory in directories:
            if not self.answers(directory):
                # A new attempt after each late answer would never end on a file system that is only slow.
                thread = self._attempts[directory].thread
                while thread.is_alive():
                    await asyncio.sleep(POLL)

    def _attempt(self, directory: str, *, write: bool) -> Attempt:
        """Returns the running probe of a directory, starting one if there is none."""
        attempt = self._attempts.get(directory)
        if attempt is None or not attempt.thread.is_alive():
            thread = threading.Thread(
                target=try_directory, args=(directory, write), name="seamark-directory", daemon=True
            )
            attempt = self._attempts[directory] = Attempt(thread, time.monotonic())
            thread.start()
        return attempt
