"""Turns the exception of a failed iteration into text and clears its frames.

A stored traceback keeps every frame that the exception passed through, and with them a DistributedDataParallel, its
reducer, its threads and a socket. This would leak three threads and a socket per restart.
"""

from __future__ import annotations

import os
import re
import traceback
from contextlib import suppress
from types import TracebackType

from seamark._base.environment import ERROR_FILE
from seamark._base.passwords import without_passwords
from seamark._base.shortening import shortened
from seamark._base.user_code import SEAMARK
from seamark._failures.exceptions import causes
from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause

TEXT_LIMIT = 8_000
_PEER_WENT_AWAY = re.compile(
    r"gloo/transport|Connection closed by peer|Connection reset by peer|Broken pipe|"
    r"connection was closed|Socket is not connected|NCCL communicator was aborted|remote process exited"
)


def describe(error: BaseException, *, is_own: bool = False) -> Cause:
    """Describes an exception with passwords redacted, and flags it if it merely reports a lost peer.

    ``is_own`` says that the exception is expected to come again unless the wrapped function makes progress.
    """
    told = traceback.TracebackException(type(error), error, from_script(error), compact=True)
    text = "".join(told.format())
    summary = "".join(told.format_exception_only()).strip()
    text = shortened(without_passwords(f"{summary}\n{text}"), TEXT_LIMIT).rstrip()
    return Cause(
        kind="exception",
        text=text,
        communication=is_communication_error(error),
        code=_code_of(error),
        is_own=is_own,
    )


def from_script(error: BaseException) -> TracebackType | None:
    """Returns the traceback of ``error`` without the wrapper's frames above the script, which say nothing about it."""
    entry = error.__traceback__
    while entry and entry.tb_next and entry.tb_frame.f_code.co_filename.startswith(SEAMARK + os.sep):
        entry = entry.tb_next
    return entry


def _code_of(error: BaseException) -> str:
    """Returns the code for the nearest of Seamark's own exceptions among ``error`` and its causes."""
    for each in causes(error):
        code = cause_codes.BY_CLASS.get(f"{type(each).__module__}.{type(each).__qualname__}")
        # An error in the script's handler of a bad step is a fault of its own.
        if code is not None and (each is error or code != cause_codes.BAD_STEP):
            return code
    return cause_codes.OTHER


def is_communication_error(error: BaseException) -> bool:
    """Whether this is an error by which torch.distributed says that another rank is gone."""
    kinds = {kind.__name__ for kind in type(error).__mro__}
    if kinds & {"DistNetworkError", "DistStoreError", "IterationAborted", "StoreUnreachableError"}:
        return True
    return isinstance(error, RuntimeError) and _PEER_WENT_AWAY.search(str(error)) is not None


def forget_recorded_error() -> None:
    """Removes the error file that torch's ``record`` wrote in an earlier iteration, as it is stale in this one."""
    path = os.environ.get(ERROR_FILE, "")
    if os.path.isfile(path):
        with suppress(OSError):
            os.unlink(path)


def clear_frames(error: BaseException) -> None:
    """Clear the frames of an exception and of its causes, and drop their tracebacks."""
    seen: set[int] = set()
    waiting: list[BaseException | None] = [error]
    while waiting:
        cause = waiting.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        if cause.__traceback__ is not None:
            traceback.clear_frames(cause.__traceback__)
        cause.__traceback__ = None
        waiting += [cause.__cause__, cause.__context__]
        if isinstance(cause, BaseExceptionGroup):
            waiting += cause.exceptions
