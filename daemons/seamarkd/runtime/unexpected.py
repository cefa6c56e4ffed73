"""Reports unhandled exceptions in a daemon to the affected jobs.

The daemon logs the exception and keeps running, because other jobs depend on it. A starting job, however, would wait
forever for the interrupted operation. The daemon therefore reports the exception to the coordinator, which fails the
start with this error. An exception that is not tagged with a job affects every job that is starting for the first time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from seamark._protocol.authority import ABOUT_ANY_JOB
from seamark._protocol.messages import FollowJob, Message

Report = Callable[[str, str], None]
"""A callback that takes the affected job's name (empty if unknown) and an error message for the job's user."""

_JOB = "It concerns job "
_QUESTION = "It concerns only a question."
_QUESTIONS = ABOUT_ANY_JOB - {FollowJob}
"""The query message types whose failure can't block the start of a job."""


def report_unexpected(daemon: str, report: Report) -> None:
    """Installs an exception handler on the running loop that passes exceptions in callbacks to ``report``.

    ``daemon`` names the daemon in the error message.
    """

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        loop.default_exception_handler(context)
        error = context.get("exception")
        notes = getattr(error, "__notes__", [])
        # The loop also tells of futures whose result was never read. Many of them fail in an expected way.
        if "handle" in context and error is not None and _QUESTION not in notes:
            job = next((note.removeprefix(_JOB) for note in notes if note.startswith(_JOB)), "")
            report(job, sentence(daemon, error))

    asyncio.get_running_loop().set_exception_handler(handle)


def sentence(daemon: str, error: BaseException) -> str:
    """Formats the message that a job's user sees for an unhandled exception in a daemon."""
    return f"unexpected error in {daemon}: {type(error).__name__}: {error}; the daemon has logged the traceback"


@contextmanager
def concerning(job: str) -> Iterator[None]:
    """Context manager that tags any exception raised in its block with the name of ``job``."""
    try:
        yield
    except Exception as error:
        if job:
            error.add_note(_JOB + job)
        raise


def note_message(error: Exception, message: Message) -> None:
    """Tags an exception from the handler of ``message`` with the affected job, or as affecting only a query."""
    if type(message) in _QUESTIONS:
        error.add_note(_QUESTION)
    elif job := getattr(message, "job", "") or getattr(getattr(message, "spec", None), "name", ""):
        error.add_note(_JOB + job)


def watch(task: asyncio.Task[Any], job: str = "") -> None:
    """Reports any exception of ``task``, on which the start of ``job`` (or of any job, if empty) depends."""

    def raise_its_error(_: object) -> None:
        if not task.cancelled():
            with concerning(job):
                task.result()

    task.add_done_callback(raise_its_error)
