"""Manages the writer, a process that saves an emergency checkpoint before the job's snapshot memory is freed.

The writer saves the newest snapshot immediately, and again at EOF on its standard input, which signals that all workers
on this node have exited. It may be killed at any time.

A job that has succeeded needs no emergency checkpoint. Its writer closes the runs that have ended instead.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Mapping

from ..base.log import log_line
from ..base.memory import AFTER_EXEC, MEMORY_FD, has_closing_order, has_save_order
from ..base.processes import Signal, descendants, send_signals
from ..shared import job_settings
from .job_code import JobCode

MODULE, WAITING = "seamark._storage.last_save", "--waiting"
CLOSING = "seamark._auto.run.closing"
# As in seamark._base.environment.
SAVE_PERIODS = 10
LEAST_PROGRESS = 1 << 20
"""Bytes that the writer must write within one timeout period to be granted another period."""
KILL_SECONDS = 2.0
"""Seconds to wait for a killed writer to exit. On a dead mount, it may never exit."""


def _bytes_written(pid: int) -> int:
    with contextlib.suppress(OSError, KeyError), open(f"/proc/{pid}/io") as counts:
        return int(dict(map(str.split, counts))["wchar:"])
    return 0


class Writer:
    """Starts and stops a fork server's emergency checkpoint writer.

    Attributes:
        env: the writer's environment. A worker's is used once known, so that the writer can send reports.
        timeout: the job's save timeout in seconds.
        pids: the running writer, and those that were killed and have not ended. Each leads a process group.
        deadline: when to call `tick`.
        problem: why the emergency checkpoint may be missing.
        is_unlimited: whether the final writer may run for as long as it makes progress, and not only `SAVE_PERIODS`.
    """

    def __init__(self, env: Mapping[str, str], code: JobCode, memory: int | None) -> None:
        self.env = env
        self.timeout = job_settings.SAVE_TIMEOUT.read_or_default(env)
        self.pids: set[int] = set()
        self.deadline: float | None = None
        self.problem = ""
        self.is_unlimited = False
        self._code = code
        self._memory = memory
        self._module = MODULE
        self._pid = self._written = self._periods = 0
        self._most_periods = SAVE_PERIODS
        self._stdin: int | None = None
        self._is_last = False
        """Whether the job is ending on this node, so that no further writer will be started."""
        self._is_for_wait = False
        """Whether the writer runs only because the job waits for a host."""

    @property
    def is_awaited(self) -> bool:
        """Whether the fork server must wait for a writer before it exits."""
        return bool(self._pid or (self.pids and self.deadline is not None))

    def begin_early(self, workers_end_at: float) -> None:
        """Start the writer when the workers are asked to exit. It is killed if no final stop follows in time."""
        if not self._is_last and self._start():
            self.deadline, self._is_for_wait = workers_end_at + self.timeout, False

    def set_waiting(self, now: float, waits: bool) -> None:
        """Start the writer because the job waits for a host, or kill it because that host is back.

        If the job ends meanwhile, this writer becomes the final one, so that its upload does not begin again.
        """
        if waits and not self._is_last and not self._pid:
            self.deadline, self._is_for_wait = None, True
            self._start(WAITING)
        elif not waits and self._is_for_wait:
            self.call_off(now)

    def call_off(self, now: float) -> None:
        """Kill a writer that was started early, because the job continues on this node."""
        if not self._is_last:
            self._kill(now)

    def begin(self) -> None:
        """Start the final writer, if one is needed, because the job is ending on this node."""
        if not self._is_last and self._start():
            self._is_last, self.deadline = True, None

    def finish(self, now: float) -> None:
        """Tell the writer that all workers have exited.

        Starts the writer if necessary, since the workers may have taken their first snapshot during the stop.
        """
        self.begin()
        if self._stdin is not None:
            self.close()
            self.deadline = now + self.timeout

    def skip(self, now: float) -> None:
        """Kill the writer, so that the job ends on this node without an emergency checkpoint."""
        if self._module != CLOSING:
            self._is_last, self.problem = True, ""
            self._kill(now)

    def succeed(self, now: float) -> None:
        """Close the runs of a job that has succeeded, instead of saving their snapshots."""
        if self._module != CLOSING:
            self.skip(now)
            self._module = CLOSING
            if self._start():
                self.deadline = now + self.timeout

    def tick(self, now: float) -> bool:
        """Kill the writer at its deadline, or grant it another period. Returns whether its time limit has moved."""
        if self.deadline is None or now < self.deadline:
            return False
        if self._pid and self._is_last and self._makes_progress():
            self.deadline = now + self.timeout
            return self.is_unlimited
        self.deadline = None
        if self._pid and self._is_last:
            self._failed(
                f"did not end within {self._periods * self.timeout:g} s: check the disk, or raise "
                f"{job_settings.SAVE_TIMEOUT}"
            )
        self._kill(now)
        return False

    def _makes_progress(self) -> bool:
        before, self._periods = self._written, self._periods + 1
        if self.is_unlimited:
            self._most_periods = self._periods + SAVE_PERIODS
        with contextlib.suppress(OSError):
            # A slow bucket may need several periods for the chunks that the writer has passed to its transfer process.
            self._written = sum(map(_bytes_written, [self._pid, *descendants(self._pid)]))
        return self._written >= before + LEAST_PROGRESS and self._periods < self._most_periods

    def reaped(self, pid: int, status: int) -> None:
        """Handle a child's exit if it was a writer. `status` is the exit code, or the negated signal number."""
        self.pids.discard(pid)
        if pid == self._pid:
            self._pid, self.deadline = 0, None
            self.close()
            if status < 0:
                self._failed(f"was killed by signal {-status}")
            elif status:
                self._failed(f"exited with code {status}: see keeper.log, beside the logs of the ranks")

    def close(self) -> None:
        if self._stdin is not None:
            os.close(self._stdin)
            self._stdin = None

    def _start(self, *options: str) -> bool:
        """Start a writer if one is needed and none runs. Returns whether one is needed."""
        has_order = has_closing_order if self._module == CLOSING else has_save_order
        if not has_order(self._memory):
            return False
        if not self._pid:
            self.problem = ""
            try:
                self._pid = self._spawn(*options)
                self.pids.add(self._pid)
            except OSError as error:
                self.close()
                self._failed(f"could not be started: {error}")
        return True

    def _spawn(self, *options: str) -> int:
        self._code.restore()
        # The files in the job's directory must not hide the modules that the writer imports.
        env = {**self.env, **self._code.variables(self.env), MEMORY_FD: str(AFTER_EXEC), "PYTHONSAFEPATH": "1"}
        reader, self._stdin = os.pipe()
        try:
            return os.posix_spawn(
                sys.executable,
                [sys.executable, "-m", self._module, *options],
                env,
                file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0), (os.POSIX_SPAWN_DUP2, self._memory, AFTER_EXEC)],
                setpgroup=0,
                # Slurm and systemd signal every process of a job.
                setsigmask=(signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2),
            )
        finally:
            os.close(reader)

    def _kill(self, now: float) -> None:
        if self._pid:
            send_signals([Signal(self._pid, signal.SIGKILL, group=True)])
            self._pid, self.deadline = 0, now + KILL_SECONDS
            self.close()

    def _failed(self, how: str) -> None:
        self.problem = f"its writer {how}"
        effect = "a finished run may stay" if self._module == CLOSING else "the emergency checkpoint may be missing"
        log_line(f"{effect}: {self.problem}")
