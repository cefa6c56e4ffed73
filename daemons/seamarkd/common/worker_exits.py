"""The exit statuses of workers, and what they mean."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable, Mapping, Sequence

from seamark._base.environment import DEFAULT_SAVE_TIMEOUT, SAVE_PERIODS, save_timeout
from seamark._base.shortening import shortened, without_full_stop
from seamark.protocol.messages import Cause

ABORT_EXIT_CODE = 130
"""The worker raised RestartAbort: the job ends without a restart."""
TERMINATED = frozenset({128 + signal.SIGTERM, -signal.SIGTERM})
"""The statuses of a worker that was asked to end."""
PREEMPTION_GRACE = DEFAULT_SAVE_TIMEOUT
"""Seconds that workers have for an emergency checkpoint when their host is taken away, unless the job sets them."""
LONGEST_GRACE = 300.0
"""The most seconds that they get when a cloud announces this earlier. Until then they go on with their work."""
TIME_TO_FINISH_FILES = 30.0
"""The most seconds that a restart waits for a healthy rank which writes a checkpoint."""
STOP_MARGIN = 15.0
"""Seconds that a stop may need for processes that can't be killed."""

UNKNOWN_STATUS = -1_000
"""The worker ended without a keeper or agent that could read its status. No signal has this number."""
NOT_STARTED = -1_001
"""The worker could not be started."""
LOG_DISK_FULL = "no room is left on the disk with its log"
"""The beginning of a line that the agent adds to a failed worker's log."""

RECORDED_ERROR = "recorded error:"
"""The beginning of a line that the agent adds if the script has written its exception to an error file."""

LAUNCHED_RANK = "the first of its ranks to fail: rank"
"""The beginning of a line that the agent adds if the status is that of a rank below a launcher."""
UNFINISHED = "ended with code 0, although the training that it had started has not come to its end"
"""The line that the agent adds if a command hides a failure, as a pipe does."""

NO_MEMORY = "because its host had no memory left"
CRASHES = frozenset({signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV})

UNCAUGHT_EXCEPTION = 1
"""The exit code of a Python process that an exception has ended."""
LONGEST_EXCEPTION = 200
TORCH_PREFIX = re.compile(r"\[rank\d+\]: ?")
"""torch writes it before each line of a traceback if there is a process group."""
EXCEPTION = re.compile(r"[^\W\d][\w.<>]*(: .*)?")


def preemption_grace(env: Mapping[str, str], announced: float) -> float:
    """The seconds for the workers of a job with these variables: its time to save, or more if a notice leaves more."""
    if announced == PREEMPTION_GRACE:
        return save_timeout(env)
    return max(announced, save_timeout(env)) if announced > PREEMPTION_GRACE else announced


def longest_stop(env: Mapping[str, str], periods: int = SAVE_PERIODS) -> float:
    """The most seconds from SIGTERM to the end of a job: first its workers have the time to save, then its writer."""
    return (1 + periods) * save_timeout(env) + STOP_MARGIN


def discarded_cause(status: int) -> Cause:
    """The cause for a worker that the job's rank assignment dropped."""
    return Cause(kind="discarded", status=status, text="dropped by the job's rank assignment")


def failure(status: int, log_tail: list[str], *, oom_kill: bool = False) -> str:
    """How a worker has failed, as a part of a sentence."""
    cause = exit_cause(status, log_tail, oom_kill=oom_kill)
    how = without_full_stop(cause.text) if status else "exited with code 0 before it had completed"
    full = log_tail[-1] if log_tail and log_tail[-1].startswith(LOG_DISK_FULL) else ""
    return f"{how}; {full}" if full else how


def launcher_status(status: int, failure: tuple[int, int, int] | None, *, is_interrupted: bool) -> tuple[int, str]:
    """The status that counts for a worker which may have started ranks, and a line for the end of its log.

    Args:
        status: its own, which after the failure of a rank only says that the agent has killed it.
        failure: the first of its ranks to fail, with its pid and its status.
        is_interrupted: whether its training, or that of the worker before it, is not finished.
    """
    if failure:
        rank, pid, own = failure
        return (status or -signal.SIGKILL) if own == UNKNOWN_STATUS else own, f"{LAUNCHED_RANK} {rank} (pid {pid})"
    return (UNCAUGHT_EXCEPTION, UNFINISHED) if is_interrupted and status == 0 else (status, "")


def exit_cause(status: int, log_tail: Sequence[str] = (), *, oom_kill: bool = False) -> Cause:
    """The cause for an exit status, which is an exit code or minus the number of a signal.

    Args:
        status: the exit status.
        log_tail: the end of the worker's log, which may name the exception.
        oom_kill: the kernel has killed it for lack of memory.
    """
    if status == UNKNOWN_STATUS:
        return Cause(kind="exit", status=status, text="exit status unknown: its keeper was killed before it")
    if status == NOT_STARTED:
        return Cause(kind="exit", status=status, text="could not be started")
    if UNFINISHED in log_tail[-3:]:
        return Cause(kind="exit", status=status, text=UNFINISHED)
    rank = next((line.removeprefix(LAUNCHED_RANK) for line in log_tail[-3:] if line.startswith(LAUNCHED_RANK)), "")
    whose = rank and f"had started rank{rank}, which "
    if status < 0:
        why, whose = f", {NO_MEMORY}" if oom_kill else "", whose and f"{whose}was "
        return Cause(kind="signal", status=-status, text=f"{whose}killed by {signal_name(-status)}{why}")
    recorded = next((line for line in log_tail[-2:] if line.startswith(RECORDED_ERROR)), "")
    error = recorded.removeprefix(RECORDED_ERROR).strip()
    if not error and status == UNCAUGHT_EXCEPTION:
        error = shortened(exception_in(log_tail), LONGEST_EXCEPTION)
    return Cause(kind="exit", status=status, text=f"{whose}exited with code {status}{error and ': '}{error}")


def signal_name(number: int) -> str:
    """``SIGKILL``, or ``signal 35`` for one without a name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def exception_in(log: Iterable[str]) -> str:
    """The first line of the last exception whose traceback is in the log; empty if there is none."""
    found, traceback, ignored = "", False, False
    for line in (TORCH_PREFIX.sub("", line, count=1) for line in log):
        if line.startswith(("Traceback (most recent call last):", '  File "')):
            traceback = True
        elif line and not line[0].isspace():
            if traceback and not ignored and EXCEPTION.fullmatch(line):
                found = line
            traceback = False
            # These tracebacks have not ended the process.
            ignored = line.startswith(("Exception ignored in", "Exception in thread"))
    return found
