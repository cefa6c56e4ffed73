"""Follows a job on a host other than its master, and runs this host's agent meanwhile."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

from seamark.protocol.messages import JobSpec, JobStatus
from seamarkd.cli.run.follower import FOLLOW_INTERVAL, Follower
from seamarkd.common.host_timeout import timeout_in
from seamarkd.common.jobs import ENDED
from seamarkd.common.worker_exits import PREEMPTION_GRACE
from seamarkd.config.settings import AgentSettings
from seamarkd.remote.errors import UnreachableError
from seamarkd.standalone import JobHost, JoinedAgent

if TYPE_CHECKING:
    from seamarkd.agent.host.log_spool import LogSpools
    from seamarkd.agent.host.preemption_notice import Notice


class LeftJob(Exception):
    """Raised when this host was preempted and has left the job, which continues or waits for a replacement."""


class NewMaster(Exception):
    """Another master has replaced the one whose job this host has joined."""


class NameTaken(Exception):
    """Another host of the job has this node's name."""


class JoinedFollower(Follower):
    """The `Follower` of a non-master host. SIGTERM removes only this host, but under srun it stops the whole job."""

    def take_part(
        self,
        spec: JobSpec,
        home: Path,
        settings: AgentSettings,
        host: JobHost,
        find_master: Callable[[], str],
        spools: LogSpools | None,
    ) -> int:
        """Joins the job and returns its exit code.

        ``find_master`` returns the incarnation of the master that currently responds, or an empty string.

        Raises:
            LeftJob, NewMaster, NameTaken: this host stopped participating before the job ended.
            UnreachableError: the master is lost, and was not replaced in time.
        """
        self._host, self._find_master, self._notice_source = host, find_master, settings.preemption_notice
        self._make_agent = partial(JoinedAgent, home, spec, settings, host, spools)
        self._farewell = ("its command has got SIGTERM", self._signals.grace or PREEMPTION_GRACE)
        self._is_leaving = self._has_snapshots = False
        self._environment = spec.env
        return self.run(spec, "", "", "", host.node)

    def _follow(self, status: JobStatus) -> JobStatus:
        self._skip_earlier_notes(status)
        # The agent starts only now that the coordinator has compared this host's command with the job's.
        self._agent = self._make_agent()
        try:
            with self._agent, self._watch_for_notice():
                status = super()._follow(status)
                self._agent.farewell = ("the job has ended", 0.0)
        except (LeftJob, NewMaster, UnreachableError):
            if not self._is_leaving and not self.was_terminated:
                raise
            # The job may have ended while this host's ranks were saving.
            while message := self._coordinator.receive(0.0):
                if isinstance(message, JobStatus) and message.state in ENDED:
                    return message
            self._print(f"seamark: {self._host.node} has left the job; the same command joins it again")
            raise LeftJob from None
        return status

    def _skip_earlier_notes(self, status: JobStatus) -> None:
        """Leaves the notes from before this host has joined to the master's terminal: they may no longer be true."""
        self._notes.update(status.notes)

    def _show(self, status: JobStatus) -> None:
        self._has_snapshots = status.tracked
        super()._show(status)

    def _master_timeout(self) -> float:
        """Returns the seconds for which the master may be silent: by default, no less than it waits for this host."""
        rendezvous = self._host.rendezvous
        if rendezvous.is_timeout_given or not self._agent.runs_unwrapped_ranks:
            return rendezvous.rejoin_timeout
        return max(rendezvous.rejoin_timeout, timeout_in(self._environment, is_restart_cheap=self._has_snapshots))

    def _before_waiting(self, silence: float) -> None:
        is_silent = silence > FOLLOW_INTERVAL + 1.0
        if self._agent.refusal:
            raise NameTaken
        if self._is_leaving:
            self._agent.farewell = None if is_silent else self._farewell
            raise LeftJob
        # The snapshots stay in memory while the master is silent, because a partition may heal.
        if is_silent and self._find_master() not in ("", self._host.incarnation):
            self._print(
                "seamark: the master was replaced. This host saves what it has in memory, and joins the new one"
            )
            raise NewMaster
        if is_silent and silence > (limit := self._master_timeout()):
            raise UnreachableError(
                f"the master {self._host.rendezvous.master} has not answered for {limit:g} s, so this host has "
                "stopped its ranks and tried to save their newest snapshot (seamark checkpoints list shows the saved "
                "steps). Start the same command on every host to resume"
            )

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if signum == signal.SIGTERM and not self._host.rendezvous.under_srun:
            self._is_leaving = True
        else:
            super()._on_signal(signum, frame)

    def _watch_for_notice(self) -> contextlib.AbstractContextManager[object]:
        if not self._notice_source:
            return contextlib.nullcontext()
        # Imported only here: it imports an HTTP client.
        from seamarkd.agent.host.preemption_notice import watch_this_host

        return contextlib.closing(watch_this_host(self._notice_source, self._on_notice))

    def _on_notice(self, notice: Notice) -> None:
        self._farewell = (notice.why, notice.grace)
        os.kill(os.getpid(), signal.SIGTERM)
