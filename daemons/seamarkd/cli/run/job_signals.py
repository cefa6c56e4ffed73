"""Handles signals to ``seamark run``: Ctrl-C and SIGTERM stop the job, SIGUSR1 and SIGUSR2 are forwarded to its ranks.

This module uses no sockets or clocks. It returns requests, which ``follower.py`` sends.
"""

from __future__ import annotations

import os
import secrets
import signal
from collections.abc import Callable
from typing import cast

from msgspec import Struct

from seamark._base.environment import save_timeout
from seamark.protocol.messages import JobSignalled, Message, SignalJob, StopJob, UserSignal
from seamarkd.common.worker_exits import PREEMPTION_GRACE

REPEAT_AFTER = 2.0
"""Seconds until a request is repeated if the coordinator has not done it."""
SECOND_CTRL_C_WITHIN = 5.0
SAME_CTRL_C_WITHIN = 0.1
"""Seconds within which a repeated SIGINT counts as a duplicate.

timeout(1) and other wrappers deliver one SIGINT twice, which must not skip the emergency checkpoint.
"""
SHORTEST_GRACE = 0.1
"""The min grace period in seconds. ``--shutdown-timeout 0`` uses it, because 0 in `StopJob` selects the default."""
MAX_IGNORED = 3
"""The number of unanswered signal requests, while other replies arrive, after which an agent is assumed too old."""
SIGTERM = "seamark run was told to end (SIGTERM)"
CTRL_C = "Ctrl-C"

Request = Callable[[int], Message]
"""A function that builds a request message from a request number."""


class PendingSignal(Struct):
    """A signal for the ranks that the coordinator has not confirmed yet."""

    signal_id: str
    asked_at: float | None = None
    ignored: int = 0
    """Requests without an answer while other requests were answered."""


class JobSignals:
    """The signals that one ``seamark run`` has received. On a terminal, only a second Ctrl-C stops the job.

    One more Ctrl-C skips the emergency checkpoint.

    ``grace``: seconds that the ranks have to end; None for the defaults.
    """

    def __init__(self, job: str, *, terminal: bool, grace: float | None = None) -> None:
        self._job = job
        self.grace = None if grace is None else max(grace, SHORTEST_GRACE)
        self._ctrl_c_needed = 2 if terminal else 1
        self._ctrl_c_times: list[float] = []
        self._stop_asked_at: float | None = None
        self._signals: dict[UserSignal, PendingSignal] = {}
        self._interrupted_at: float | None = None
        self._no_save = self._no_save_asked = False
        self.save_timeout = save_timeout(os.environ)
        """The save timeout in seconds, for display only. The coordinator reads it from the job's environment."""
        self.is_saving = False
        """Whether the job is waiting for its emergency checkpoint, in which case a single Ctrl-C skips the wait."""
        self.terminated = False
        """Whether SIGTERM was received."""

    @property
    def stopping(self) -> bool:
        """Whether the coordinator was asked to stop the job."""
        return self._stop_asked_at is not None

    def received(self, now: float, signum: int) -> str:
        """Records a signal, and returns a message to print immediately or an empty string."""
        if signum == signal.SIGTERM:
            # Slurm, systemd and timeout(1) may send it twice: the second one does not extend the ranks' time.
            again, self.terminated = self.terminated, True
            return "" if again or self.stopping else f"SIGTERM: the ranks have {self._save_seconds:g} s to save"
        if signum == signal.SIGINT and self._interrupted_at is not None:
            self._no_save |= now - self._interrupted_at >= SAME_CTRL_C_WITHIN
        elif signum == signal.SIGINT and self.is_saving:
            self._interrupted_at, self._no_save = now, True
        elif signum == signal.SIGINT:
            self._ctrl_c_times = [at for at in self._ctrl_c_times if now - at < SECOND_CTRL_C_WITHIN] + [now]
            if len(self._ctrl_c_times) < self._ctrl_c_needed:
                return f"press Ctrl-C again within {SECOND_CTRL_C_WITHIN:g} s to stop the job"
            self._interrupted_at = now
        else:
            # It replaces an earlier one that is still pending: like the kernel, a rank may get one signal for both.
            self._signals[cast(UserSignal, signal.Signals(signum).name)] = PendingSignal(secrets.token_hex(8))
        return ""

    def due(self, now: float, heard_at: float, *, older: bool = False) -> tuple[list[Request], list[str]]:
        """Requests to send to the coordinator now, and sentences to print.

        ``heard_at`` is the time of the coordinator's last message. An ``older`` coordinator has release 0.1.0, which
        can neither pass signals on nor give the ranks time to save.
        """
        requests: list[Request] = []
        notes: list[str] = []
        stop = self._stop(now, older=older)
        if stop is not None:
            requests.append(stop)
        # A signal may arrive between any two of these lines, so each is checked and removed by itself.
        for name, pending in list(self._signals.items()):
            if older:
                del self._signals[name]
                notes.append(f"{name} was given to no rank: the coordinator is older than this seamark run")
                continue
            if pending.asked_at is not None:
                if now < pending.asked_at + REPEAT_AFTER:
                    continue
                pending.ignored += heard_at > pending.asked_at
            if pending.ignored == MAX_IGNORED:
                del self._signals[name]
                notes.append(
                    f"{name} may not have reached all ranks: an agent does not answer; is it an older release?"
                )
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

    def _stop(self, now: float, *, older: bool) -> Request | None:
        before = self._stop_asked_at
        wanted = self.terminated or self._interrupted_at is not None
        no_save = self._no_save
        if not wanted or (before is not None and now < before + REPEAT_AFTER and no_save == self._no_save_asked):
            return None
        self._stop_asked_at, self._no_save_asked = now, no_save
        reason = SIGTERM if self.terminated else CTRL_C
        if older:
            return lambda n: StopJob(n, self._job, reason)
        preempted = self.terminated and self.grace is None
        grace = PREEMPTION_GRACE if preempted else self.grace or 0.0
        return lambda n: StopJob(n, self._job, reason, grace, preempted, no_save)
