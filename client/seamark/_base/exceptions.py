"""The exceptions that end an iteration, a process or a job. ``seamark.inprocess.exceptions`` exports them."""

from __future__ import annotations

ABORT_EXIT_CODE = 130


class RestartError(Exception):
    """Base of the errors of the restart wrapper."""


class MissingEnvironmentError(RestartError):
    """The process was not started by Seamark; the message says how to start it."""


class HealthCheckError(RestartError):
    """A health check failed: this rank leaves the job."""


class StoreUnreachableError(RestartError):
    """The job's TCPStore does not answer."""


class TimeoutError(RestartError):
    """A part of a restart exceeded its time limit."""


class RankDiscarded(RestartError):
    """The rank assignment has dropped this rank. It leaves the job, which continues without it."""


class StaleMemberError(RestartError):
    """Another process has replaced this one, or the job has ended. This process must end."""


class InternalError(RestartError):
    """The wrapper itself has failed, not the training function."""


class AgentConnectionError(InternalError):
    """The thread that talks to the agent has failed, so this process would not hear of failures. It must end."""


class RestartAbort(SystemExit):
    """Raise it in the training function to end the whole job: every process exits with code 130, and none is restarted.

    Args:
        reason: a human-readable explanation.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.code = ABORT_EXIT_CODE


class RestartInterrupt(BaseException):
    """Raised by the wrapper in the main thread, inside the wrapped function, to end an iteration.

    Don't catch it: a function that swallows it is interrupted again.
    """


def system_exit(code: int) -> SystemExit:
    """Returns the exception that ends the process with ``code``, for raising it through a framework's handlers.

    Its argument is text, because a handler may take it for a message. That of Lightning 2.0 fails on a number.
    """
    error = SystemExit(str(code))
    error.code = code
    return error


# Tracebacks and ``seamark.map_failure`` name an exception by its public module.
for _exception in [value for value in globals().values() if isinstance(value, type)]:
    _exception.__module__ = "seamark.inprocess.exceptions"
