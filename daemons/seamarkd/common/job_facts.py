"""What the history of a run stores about one job, as its command or its coordinator has collected it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR
from seamark._base.urls import is_url
from seamark._protocol.messages import Incidents, JobSpec, JobStatus, Report, ReportRequest

UPDATE_EVERY = 60.0
"""Seconds between two updates of a job's history by its command, if nothing happens."""
AFTER_A_CHANGE = 3.0
"""Seconds until the command records a change. By then the cost of a restart is known."""


class JobFacts(NamedTuple):
    """A job at one moment.

    Attributes:
        began: the Unix time of its submission.
        directory: where its latest training saves; empty if it has had none.
        reports: its accounts, from `reports_of`.
    """

    spec: JobSpec
    submission: str
    began: float
    directory: str
    status: JobStatus
    incidents: Incidents
    reports: list[Report]


def reports_of(submission: str, since: float, ask: Callable[[Callable[[int], ReportRequest]], Report]) -> list[Report]:
    """Returns the pages of the accounts with the records of one job. ``ask`` answers the request that it can build."""
    reports: list[Report] = []
    while not reports or reports[-1].following:
        report = ask(partial(ReportRequest, since=since, after=reports[-1].following if reports else ""))
        own = {
            field: [each for each in getattr(report, field) if each.run == submission]
            for field in ("times", "faults", "planned")
        }
        reports.append(replace(report, **own))
    return reports


def given_location(spec: JobSpec) -> str:
    """Returns the checkpoint directory of a job if it gets a copy of the history, and otherwise an empty string."""
    given = spec.checkpoint_dir or spec.env.get(CHECKPOINT_DIR, "")
    # Without --auto-resume, a local checkpoint directory belongs to the script.
    return given if AUTO_RESUME in spec.env or is_url(given) else ""
