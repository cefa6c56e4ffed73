"""Handles signals to ``seamark run``: Ctrl-C and SIGTERM stop the job, SIGUSR1 and SIGUSR2 are forwarded to its ranks.

A job of a standing cluster outlives its command, so there some of these signals only end the command.

This module uses no sockets or clocks. It returns requests, which ``follower.py`` sends.
"""

from __future__ import annotations

import os
import secrets
import signal
from collections.abc import Callable, Collection, Mapping
from typing import cast

from msgspec import Struct

from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._protocol.messages import (
    INTERRUPTED_BY_USER,
    OTHER_END,
    JobSignalled,
    Message,
    SignalJob,
    StopJob,
    UserSignal,
)
from seamarkd.common.worker_exits import PREEMPTION_GRACE

REPEAT_AFTER = 2.0
"""Seconds until a request is repeated if the coordinator has not done it."""
SECOND_CTRL_C_WITHIN = 5.0
KILL_AFTER = 2.0
"""Seconds after an interrupt until another Ctrl-C kills the ranks. Many users press it several times out of habit."""
SHORTEST_GRACE = 0.1
"""The min grace period in seconds. ``--shutdown-timeout 0`` uses it, because 0 in `StopJob` selects the default."""
MAX_IGNORED = 3
"""The number of unanswered signal requests, while other replies arrive, after which the command gives up."""
SIGTERM = "seamark run received SIGTERM"
CTRL_C = "Ctrl-C"
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM)
OF_SCHEDULERS = ("SLURM_JOB_ID", "KUBERNETES_SERVICE_HOST", "PBS_JOBID", "LSB_JOBID", "AWS_BATCH_JOB_ID")
"""Variables that show that a scheduler runs this command."""

Request = Callable[[int], Message]
"""A function that builds a request message from a request number."""


def stopping_signals(environ: Mapping[str, str]) -> Collection[int]:
    """Returns the signals with which the command that has submitted a job to a standing cluster stops it.

    Every logout and shutdown may send SIGTERM. Only a scheduler means the job by it.
    """
    return ENDING_SIGNALS if any(map(environ.get, OF_SCHEDULERS)) else (signal.SIGINT,)


class PendingSignal(Struct):
    """A signal for the ranks that the coordinator has not confirmed yet."""

    signal_id: str
    asked_at: float | None = None
    ignored: int = 0
    """Requests without an answer while other requests were answered."""


class JobSignals:
    """The signals that one ``seamark run`` has received.

    Ctrl-C interrupts the ranks. Another one kills them, and skips the emergency checkpoint if the job waits for it.

    Args:
        job: the job's name.
        terminal: whether the command writes to a terminal.
        grace: seconds that the ranks have to end; None for the defaults.
        is_launcher: whether the job runs in this command, as under torchrun. If it runs on a standing cluster, the user
            may only want to stop watching, so on a terminal Ctrl-C has to be confirmed.
        stops_at: those of `ENDING_SIGNALS` that stop the job. The others end only the command.
        sender: who runs this command, for the job's result.
    """

    def __init__(
        self,
        job: str,
        *,
        terminal: bool,
        grace: float | None = None,
        is_launcher: bool = False,
        stops_at: Collection[int] = ENDING_SIGNALS,
        sender: str = "",
    ) -> None:
        self._stops_at = stops_at
        self._sender = sender
        self.left_at = 0
        """The signal at which the command has to exit and leave the job running; 0 if there was none."""
        self._job = job
        self.grace = None if grace is None else max(grace, SHORTEST_GRACE)
        self._terminal, self._is_launcher = terminal, is_launcher
        self._ctrl_c_times: list[float] = []
        self._stop_asked_at: float | None = None
        self._signals: dict[UserSignal, PendingSignal] = {}
        self._interrupted_at: float | None = None
        self._kill = self._no_save = False
        self._asked = (False, False, False)
        """The values of ``kill``, ``no_save`` and ``master_leaves`` in the last request."""
        self.save_timeout = SAVE_TIMEOUT.read_or_default(os.environ)
        """The save timeout in seconds, for display only. The coordinator reads it from the job's environment."""
        self.is_saving = False
        """Whether the job is waiting for its emergency checkpoint, in which case a single Ctrl-C skips the wait."""
        self.terminated = False
        """Whether SIGTERM was received."""
        self.runs_daemons = is_launcher
        """Whether the job's lighthouse and coordinator end with this command."""

    @property
    def stopping(self) -> bool:
        """Whether the coordinator was asked to stop the job."""
        return self._stop_asked_at is not None

    @property
    def wants_stop(self) -> bool:
        """Whether SIGTERM or a confirmed Ctrl-C was received."""
        return self.terminated or self._interrupted_at is not None

    @property
    def reason(self) -> str:
        """Why this command stops the job, for the job's result; empty if it does not."""
        if not self.wants_stop:
            return ""
        reason = SIGTERM if self.terminated else CTRL_C
        return f"{reason} ({self._sender})" if self._sender else reason

    def received(self, now: float, signum: int) -> str:
        """Records a signal, and returns a message to print immediately or an empty string."""
        if signum in ENDING_SIGNALS and signum not in self._stops_at and not self.wants_stop:
            self.left_at = signum
            return ""
        if signum == signal.SIGTERM:
            # Slurm, systemd and timeout(1) may send it twice: the second one does not extend the ranks' time.
            again, self.terminated = self.terminated, True
            return "" if again or self.stopping else f"SIGTERM: the ranks have {self._save_seconds:g} s to save"
        if signum == signal.SIGINT:
            return self._first_ctrl_c(now) if self._interrupted_at is None else self._again(now, self._interrupted_at)
        # It replaces an earlier one that is still pending: like the kernel, a rank may get one signal for both.
        self._signals[cast(UserSignal, signal.Signals(signum).name)] = PendingSignal(secrets.token_hex(8))
        return ""

    def _first_ctrl_c(self, now: float) -> str:
        if self.is_saving:
            self._interrupted_at, self._no_save = now, True
            return ""
        self._ctrl_c_times = [at for at in self._ctrl_c_times if now - at < SECOND_CTRL_C_WITHIN] + [now]
        if self._terminal and not self._is_launcher and len(self._ctrl_c_times) < 2:
            return f"press Ctrl-C again within {SECOND_CTRL_C_WITHIN:g} s to stop the job"
        self._interrupted_at = now
        time_left = "the job is stopping" if self.terminated else f"the ranks have {self._save_seconds:g} s to end"
        return f"Ctrl-C: {time_left}. After {KILL_AFTER:g} s, another Ctrl-C kills the ranks"

    def _again(self, now: float, before: float) -> str:
        if now - before >= KILL_AFTER:
            was_killed = self._kill
            self._interrupted_at, self._kill = now, True
            self._no_save |= self.is_saving or was_killed
            return "" if was_killed else "Ctrl-C: the ranks are killed"
        return ""

    def due(self, now: float, heard_at: float) -> tuple[list[Request], list[str]]:
        """Requests to send to the coordinator now, and sentences to print.

        ``heard_at`` is the time of the coordinator's last message.
        """
        requests: list[Request] = []
        notes: list[str] = []
        stop = self._stop(now)
        if stop is not None:
            requests.append(stop)
        # A signal may arrive between any two of these lines, so each is checked and removed by itself.
        for name, pending in list(self._signals.items()):
            if pending.asked_at is not None:
                if now < pending.asked_at + REPEAT_AFTER:
                    continue
                pending.ignored += heard_at > pending.asked_at
            if pending.ignored == MAX_IGNORED:
                del self._signals[name]
                notes.append(f"{name} may not have reached all ranks: an agent does not answer")
                continue
            pending.asked_at = now
            requests.append(self._signal(name, pending.signal_id))
        return requests, notes

    def answered(self, answer: JobSignalled) -> str:
        """Handles the coordinator's reply to a forwarded signal. Returns a message to print or an empty string."""
        for name, pending in list(self._signals.items()):
            if pending.signal_id == answer.signal_id:
                del self._signals[name]
                have = "has" if answer.spared == 1 else "have"
                spared = f"; {answer.spared} {have} no handler for it, and did not get it" if answer.spared else ""
                return f"{name} was given to {answer.reached} of {answer.reached + answer.spared} ranks{spared}"
        return ""

    @property
    def _save_seconds(self) -> float:
        return self.save_timeout if self.grace is None else self.grace

    def _signal(self, name: UserSignal, signal_id: str) -> Request:
        return lambda n: SignalJob(n, self._job, signal_id, name)

    def _stop(self, now: float) -> Request | None:
        before = self._stop_asked_at
        kill, no_save = self._kill, self._no_save
        # Ctrl-C ends the commands of all hosts, also after SIGTERM.
        leaves = self.runs_daemons and self._interrupted_at is None
        asked = (kill, no_save, leaves)
        if not self.wants_stop or (before is not None and now < before + REPEAT_AFTER and asked == self._asked):
            return None
        self._stop_asked_at = now
        self._asked = asked
        reason = self.reason
        interrupt = not self.terminated
        # With this flag, the coordinator gives the ranks the job's own time to save.
        preempted = self.grace is None
        grace = PREEMPTION_GRACE if preempted else self.grace or 0.0
        code = OTHER_END if self.terminated else INTERRUPTED_BY_USER
        return lambda n: StopJob(n, self._job, reason, grace, preempted, no_save, interrupt, kill, code, leaves)
