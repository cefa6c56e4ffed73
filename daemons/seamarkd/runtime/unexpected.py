"""Exceptions that no code of a daemon expects.

Such an exception is logged, and the daemon goes on, because other jobs depend on it. But the start of a job would wait
for ever for the step that the exception has cut short. So the daemon reports it to the coordinator, which ends the
start with this error. An exception that names no job concerns every job that starts for the first time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from seamark.protocol.authority import ABOUT_ANY_JOB
from seamark.protocol.messages import FollowJob, Message

Report = Callable[[str, str], None]
"""Takes the job that an exception concerns, which is empty if it is not known, and a sentence for the job's user."""

_JOB = "It concerns job "
_QUESTION = "It concerns only a question."
_QUESTIONS = ABOUT_ANY_JOB - {FollowJob}
"""No start waits for the answers to these."""


def report_unexpected(daemon: str, report: Report) -> None:
    """From now on, reports each exception that a callback of the running loop raises, as one of this ``daemon``."""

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
    """What the user of a job is told."""
    return f"unexpected error in {daemon}: {type(error).__name__}: {error}; the daemon has logged the traceback"


@contextmanager
def concerning(job: str) -> Iterator[None]:
    """An exception in this block concerns this job."""
    try:
        yield
    except Exception as error:
        if job:
            error.add_note(_JOB + job)
        raise


def note_message(error: Exception, message: Message) -> None:
    """The handler of this message has raised the exception."""
    if type(message) in _QUESTIONS:
        error.add_note(_QUESTION)
    elif job := getattr(message, "job", "") or getattr(getattr(message, "spec", None), "name", ""):
        error.add_note(_JOB + job)


def watch(task: asyncio.Task[Any], job: str = "") -> None:
    """The start of this job, or of any job, waits for the task, so an exception of the task is reported."""

    def raise_its_error(_: object) -> None:
        if not task.cancelled():
            with concerning(job):
                task.result()

    task.add_done_callback(raise_its_error)
