"""Follows a job on a host other than its master, and runs this host's agent meanwhile."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from seamark._protocol.messages import JobSpec, JobStatus, Resume
from seamarkd.cli.run.follower import FOLLOW_INTERVAL, Follower
from seamarkd.cli.run.former_job import FormerJob
from seamarkd.cli.run.job_signals import KILL_AFTER
from seamarkd.common.host_timeout import timeout_in
from seamarkd.common.jobs import ENDED
from seamarkd.common.worker_exits import PREEMPTION_GRACE
from seamarkd.config.settings import AgentSettings
from seamarkd.exit_codes import INTERRUPTED, TERMINATED
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.standalone import JobHost, JoinedAgent

if TYPE_CHECKING:
    from seamarkd.agent.host.log_spool import LogSpools
    from seamarkd.agent.host.preemption_notice import Notice
    from seamarkd.cli.run.history_copy import HistoryCopy

LOOK_EVERY = 0.5
"""Seconds between two looks for the successor of a master that has left."""
SILENT_AFTER = FOLLOW_INTERVAL + 1.0
"""Seconds without a message after which the master counts as silent."""
REPLACED = "seamark: the master was replaced. This host joins the new one"


class Master(NamedTuple):
    """Identifies one incarnation of the master's daemons, and the job that they run."""

    incarnation: str
    job: str


class LeftJob(Exception):
    """Raised when this host has left the job, which continues or waits for a replacement."""

    def __init__(self, exit_code: int) -> None:
        self.exit_code = exit_code


class NewMaster(Exception):
    """Another master has replaced the one whose job this host has joined."""


class NotContinued(Exception):
    """The new master's job can't go on from this host's memory. The message says why."""


class NameTaken(Exception):
    """Another host of the job has this node's name."""


class JoinedFollower(Follower):
    """The `Follower` of a non-master host. SIGTERM removes only this host, and so does Ctrl-C in an elastic job.

    Under srun, both stop the whole job.

    Attributes:
        is_leaving: whether a signal or a preemption notice removes this host, which must not join another master.
        former: the job of a lost master whose memory this host keeps. `take_part` offers it, and may replace it.
    """

    is_leaving = False
    former: FormerJob | None = None
    _keeps_memory = False
    _is_between_masters = False
    _is_master_preempted = False
    _is_job_stopping = False
    _limit_save: Callable[[], None] | None = None
    """Restores the time limit of the emergency checkpoint, once this host has an agent."""
    _is_interrupted = False
    """Whether Ctrl-C was pressed between two masters."""
    _ctrl_c_at: float | None = None
    """When Ctrl-C has told this host to leave."""
    _no_successor = ""
    """Why no master has followed the one that has left, once the time for that is over."""

    def take_part(
        self,
        spec: JobSpec,
        home: Path,
        settings: AgentSettings,
        host: JobHost,
        find_master: Callable[[], Master | str],
        spools: LogSpools | None,
        copy: HistoryCopy,
    ) -> int:
        """Joins the job and returns its exit code.

        ``find_master`` returns the master that responds now, or the reason why there is none. ``copy`` keeps the
        job's history for the next master.

        Raises:
            LeftJob, NewMaster, NotContinued, NameTaken: this host stopped participating before the job ended.
            UnreachableError: the master is lost or has left, and was not replaced in time.
        """
        self._host, self._find_master, self._notice_source = host, find_master, settings.preemption_notice
        self._make_agent = partial(JoinedAgent, home, spec, settings, host, spools)
        self._farewell = ("its command has got SIGTERM", self._signals.grace or PREEMPTION_GRACE)
        self._copy = copy
        self.continues = self.former.identity if self.former else None
        self._signals.runs_daemons = False
        self._has_snapshots = False
        self._environment = spec.env
        self._is_elastic = spec.min_nodes < spec.max_nodes
        code = self.run(spec, "", "", "", host.node)
        if self._no_successor:
            raise UnreachableError(
                f"the master has left, and no new one has appeared within {host.rendezvous.rejoin_timeout:g} s: "
                f"{self._no_successor}. Start the same command on every host to resume, or allow more time with "
                "--rdzv-conf join_timeout=SECONDS"
            )
        return INTERRUPTED if self._is_interrupted else code

    def _submit(self, spec: JobSpec, resume: Resume, copies: str, host: str) -> JobStatus:
        try:
            return super()._submit(spec, resume, copies, host)
        except RefusedError as refusal:
            if self.former:
                raise NotContinued(str(refusal)) from None
            raise

    def _follow(self, status: JobStatus) -> JobStatus:
        self._skip_earlier_notes(status)
        self._copy.observe(status)
        # The agent starts only now that the coordinator has compared this host's command with the job's.
        self._agent = self._make_agent()
        self._agent.predecessor = self.former
        self._limit_save = partial(self._agent.set_save_limit, is_unlimited=False)
        try:
            with self._agent, self._watch_for_notice():
                status = super()._follow(status)
                self._agent.farewell = ("the job has ended", 0.0)
                self._follow_master(is_gone=status.awaits_master)
                # The master stays until this host's agent has left.
                if status.awaits_master and not self._must_end:
                    self._copy.complete(status)
                    self._agent.outlives_block = self._keeps_memory
        except (LeftJob, NewMaster, UnreachableError) as error:
            if not self.is_leaving and not self.was_terminated:
                if isinstance(error, NewMaster) and self._must_end:
                    # Ctrl-C was pressed while this host saved, and no master has heard of it.
                    raise KeyboardInterrupt from None
                raise
            # The job may have ended while this host's ranks were saving.
            while message := self._coordinator.receive(0.0):
                if isinstance(message, JobStatus) and message.state in ENDED:
                    return message
            self._print(f"seamark: {self._host.node} has left the job; the same command joins it again")
            raise LeftJob(self._code_of_leaving) from None
        if status.awaits_master and not self._must_end:
            self._wait_for_successor()
            return replace(status, result=f"the master was preempted, and {self._end_of_wait}")
        return status

    @property
    def _end_of_wait(self) -> str:
        if self._no_successor:
            return "no new one has appeared"
        return "Ctrl-C has ended the wait for a new one" if self._is_interrupted else "then this host was preempted too"

    @property
    def _code_of_leaving(self) -> int:
        return TERMINATED if self._ctrl_c_at is None else INTERRUPTED

    @property
    def _must_end(self) -> bool:
        return self.is_leaving or self._is_interrupted or self._signals.wants_stop

    def _follow_master(self, *, is_gone: bool) -> None:
        """Lifts the time limit of the emergency checkpoint while the master is gone and this host stays.

        The next master's job may need that checkpoint, and this host may have the only copy of the state.
        """
        self._agent.set_save_limit(is_unlimited=is_gone and not self._must_end)

    def _wait_for_successor(self) -> None:
        """Raises `NewMaster` once the master that has left is replaced, and returns at a signal or the time limit.

        The job has ended. If this returns, the command's last lines are therefore those of that job.
        """
        self._is_between_masters = True
        self._end_live_line()
        limit = self._host.rendezvous.rejoin_timeout
        deadline = time.monotonic() + limit
        self._print(f"seamark: the master was preempted. This host waits up to {limit:g} s for a new one")
        with self._watch_for_notice():
            while not self._must_end:
                found = self._find_master()
                if self._is_successor(found) and not self._must_end:
                    self._print(REPLACED)
                    raise NewMaster
                if time.monotonic() > deadline:
                    self._no_successor = str(found)
                    return
                time.sleep(LOOK_EVERY)

    def _is_successor(self, found: Master | str) -> bool:
        return isinstance(found, Master) and found.incarnation != self._host.incarnation

    def _describe_silence(self, status: JobStatus, seconds: float) -> str:
        if seconds <= SILENT_AFTER:
            return ""
        return f"the master does not answer; this host waits up to {self._master_timeout():g} s for it or a new one"

    def _show(self, status: JobStatus) -> None:
        self._has_snapshots = status.tracked
        self._is_job_stopping = status.state == "STOPPING"
        self._is_master_preempted = status.awaits_master
        if status.awaits_master:
            # The agent frees it when the job has stopped.
            self._keep_memory()
        self._copy.observe(status)
        super()._show(status)

    def _master_timeout(self) -> float:
        """Returns the seconds for which the master may be silent: by default, no less than it waits for this host."""
        rendezvous = self._host.rendezvous
        if rendezvous.is_timeout_given or not self._agent.runs_unwrapped_ranks:
            return rendezvous.rejoin_timeout
        return max(rendezvous.rejoin_timeout, timeout_in(self._environment, is_restart_cheap=self._has_snapshots))

    def _before_waiting(self, silence: float) -> None:
        self._copy.heard(silence)
        is_silent = silence > SILENT_AFTER
        if self._agent.refusal:
            raise NameTaken
        self._follow_master(is_gone=is_silent or self._is_master_preempted)
        if self.is_leaving:
            self._agent.farewell = None if is_silent else self._farewell
            raise LeftJob(self._code_of_leaving)
        # The snapshots stay in memory while the master is silent, because a partition may heal.
        if is_silent and self._is_successor(self._find_master()):
            self._keep_memory()
            self._agent.outlives_block = self._keeps_memory
            self._print(REPLACED)
            raise NewMaster
        if is_silent and silence > (limit := self._master_timeout()):
            raise UnreachableError(
                f"the master {self._host.rendezvous.master} has not answered for {limit:g} s, so this host has "
                "stopped its ranks and tried to save their newest snapshot (seamark checkpoints list shows the saved "
                "steps). Start the same command on every host to resume"
            )

    def _keep_memory(self) -> None:
        """Makes this master's job the `former` one, if it has memory on this host."""
        if self._keeps_memory or not (found := self._agent.open_memory()):
            return
        if self.former:
            self.former.close()
        self.former = FormerJob(self._agent, *found)
        self._keeps_memory = True

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if signum == signal.SIGTERM and (self._is_between_masters or not self._host.rendezvous.under_srun):
            self.is_leaving = True
        elif self._is_between_masters:
            self._is_interrupted |= signum == signal.SIGINT
        elif signum == signal.SIGINT and self._leaves_at_ctrl_c:
            self._leave_at_ctrl_c(time.monotonic())
        else:
            super()._on_signal(signum, frame)
        if self._must_end and self._limit_save:
            self._limit_save()

    @property
    def _leaves_at_ctrl_c(self) -> bool:
        goes_on = self._is_elastic and not (self._is_job_stopping or self._host.rendezvous.under_srun)
        return goes_on or self._ctrl_c_at is not None

    def _leave_at_ctrl_c(self, now: float) -> None:
        if self._ctrl_c_at is None:
            self._ctrl_c_at = now
            self._farewell = ("its command has got Ctrl-C", self._farewell[1])
            self.is_leaving = True
            self._print(
                f"Ctrl-C: only this host leaves the job. After {KILL_AFTER:g} s, another Ctrl-C kills its ranks"
            )
        elif now - self._ctrl_c_at >= KILL_AFTER and self._limit_save is not None:
            self._agent.kill_ranks()

    def _watch_for_notice(self) -> contextlib.AbstractContextManager[object]:
        if not self._notice_source:
            return contextlib.nullcontext()
        # Imported only here: it imports an HTTP client.
        from seamarkd.agent.host.preemption_notice import watch_this_host

        return contextlib.closing(watch_this_host(self._notice_source, self._on_notice))

    def _on_notice(self, notice: Notice) -> None:
        self._farewell = (notice.why, notice.grace)
        os.kill(os.getpid(), signal.SIGTERM)
