"""The exit statuses of workers, and what they mean."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable, Mapping, Sequence

from seamark._base.environment import SAVE_PERIODS
from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._base.shortening import shortened, without_full_stop
from seamark._failures.kinds import PEER_IS_GONE
from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause

ABORT_EXIT_CODE = 130
"""Exit code of a worker that raised RestartAbort. The job ends without a restart."""
TERMINATED = frozenset({128 + signal.SIGTERM, -signal.SIGTERM})
"""Exit statuses of a worker that was stopped by SIGTERM."""
PREEMPTION_GRACE = SAVE_TIMEOUT.default
"""Default number of seconds that workers have for an emergency checkpoint when their host is preempted."""
LONGEST_GRACE = 300.0
"""Maximum grace period, in seconds. If a cloud gives more notice, workers keep training until this much is left."""
TIME_TO_FINISH_FILES = 30.0
"""Maximum number of seconds that a restart waits for a healthy rank to finish writing a checkpoint."""
STOP_MARGIN = 15.0
"""Seconds that a stop may need for processes that can't be killed."""
LONGEST_GPU_WAIT = 300.0
"""Seconds for which a fork server waits until killed ranks have freed their GPUs, as in its ``slow_exits``."""

UNKNOWN_STATUS = -1_000
"""Pseudo-status of a worker whose exit status no fork server or agent could read. No signal has this number."""
NOT_STARTED = -1_001
"""Pseudo-status of a worker that could not be started."""
LOG_DISK_FULL = "no room is left on the disk with its log"
"""Prefix of the line that the agent adds to a failed worker's log tail if the log's disk is full."""

RECORDED_ERROR = "recorded error:"
"""The beginning of a line that the agent adds if the script has written its exception to an error file."""

LAUNCHED_RANK = "the first of its ranks to fail: rank"
"""Prefix of the log line that the agent adds if the exit status comes from a rank started by a launcher."""
UNFINISHED = "ended with code 0, although the training that it had started has not come to its end"
"""The line that the agent adds if a command hides a failure, as a pipe does."""

NO_MEMORY = "because its host had no memory left"
CRASHES = frozenset({signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV})

UNCAUGHT_EXCEPTION = 1
"""The exit code of a Python process that an exception has ended."""
LONGEST_EXCEPTION = 200
TORCH_PREFIX = re.compile(r"\[rank\d+\]: ?")
"""Matches the prefix that torch puts on each traceback line once a process group exists."""
EXCEPTION = re.compile(r"[^\W\d][\w.<>]*(: .*)?")


def preemption_grace(env: Mapping[str, str], announced: float) -> float:
    """Returns the seconds that workers get before a preemption, given the job's environment and the notice period.

    The default period is replaced by the job's save timeout. A longer period is extended to at least that timeout, and
    a shorter period is returned unchanged.
    """
    if announced == PREEMPTION_GRACE:
        return SAVE_TIMEOUT.read_or_default(env)
    return max(announced, SAVE_TIMEOUT.read_or_default(env)) if announced > PREEMPTION_GRACE else announced


def longest_stop(env: Mapping[str, str], periods: int = SAVE_PERIODS) -> float:
    """Returns the maximum seconds from SIGTERM to a job's end. The workers get time to save, and then the writer."""
    return (1 + periods) * SAVE_TIMEOUT.read_or_default(env) + STOP_MARGIN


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
    """Returns the effective exit status of a worker that may have launched ranks, and a line for its log tail.

    Args:
        status: the worker's own status. After a rank failure, it only shows that the agent killed the worker.
        failure: the rank, pid and exit status of the first launched rank that failed.
        is_interrupted: whether the run of this worker or of its predecessor is unfinished.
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
        return Cause("exit", status, "exit status unknown: its fork server was killed first", code=cause_codes.OTHER)
    if status == NOT_STARTED:
        return Cause("exit", status, "could not be started", code=cause_codes.OTHER)
    if UNFINISHED in log_tail[-3:]:
        return Cause("exit", status, UNFINISHED, code=cause_codes.OTHER)
    rank = next((line.removeprefix(LAUNCHED_RANK) for line in log_tail[-3:] if line.startswith(LAUNCHED_RANK)), "")
    whose = rank and f"had started rank{rank}, which "
    if status < 0:
        killed = f"{whose}{whose and 'was '}killed by {signal_name(-status)}"
        if oom_kill:
            return Cause("signal", -status, f"{killed}, {NO_MEMORY}", code=cause_codes.NO_MEMORY)
        return Cause("signal", -status, killed, code=cause_codes.OTHER)
    raised = exception_in(log_tail) if status == UNCAUGHT_EXCEPTION else ""
    recorded = next((line for line in log_tail[-2:] if line.startswith(RECORDED_ERROR)), "")
    error = recorded.removeprefix(RECORDED_ERROR).strip()
    # An error file names a class without its module, so only the traceback shows Seamark's own exceptions.
    code = code_of_exception(raised)
    if code or not error:
        error = shortened(raised, LONGEST_EXCEPTION)
    if not error:
        return Cause("exit", status, f"{whose}exited with code {status}", code=cause_codes.OTHER)
    code = code or (cause_codes.PEER_GONE if PEER_IS_GONE.search(error) else cause_codes.UNCAUGHT)
    return Cause("exit", status, f"{whose}exited with code {status}: {error}", code=code)


def code_of_exception(exception: str) -> str:
    """Returns the code for the last line of a traceback if its class is one of Seamark's, and else an empty string."""
    return cause_codes.BY_CLASS.get(exception.partition(":")[0], "")


def signal_name(number: int) -> str:
    """Returns a signal's name, such as ``SIGKILL``, or a string such as ``signal 35`` if it has no name."""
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
