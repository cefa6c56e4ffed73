"""Severity levels ("tones"), which the web UI shows as a colour and a word."""

from __future__ import annotations

from typing import Literal

from seamark._protocol.messages import JobStatus
from seamarkd.common.jobs import ENDED, FAILED_STATES
from seamarkd.views.checks import difference_of
from seamarkd.views.protection import warnings
from seamarkd.views.status import job_problem

type Tone = Literal["bad", "warn", "good", "quiet"]
TONES: tuple[Tone, ...] = ("bad", "warn", "good", "quiet")
"""All severity levels, most severe first."""


def tone_of(job: JobStatus, sentence: str, finished: int) -> Tone:
    """Returns the severity of a job's state. ``finished`` is the number of ranks that have finished."""
    if job.state in ENDED:
        return "bad" if job.state in FAILED_STATES else "warn" if difference_of(job) else "quiet"
    if job.state == "PENDING":
        return "warn"
    if job_problem(job, sentence, finished):
        return "bad"
    return "good" if job.state == "RUNNING" and not warnings(job) else "warn"
