"""Loads a job's history from its coordinator, or from the database if the coordinator is down."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from seamark._protocol.messages import (
    IS_RUNNING,
    Decisions,
    DecisionsRequest,
    FollowJob,
    Incident,
    Incidents,
    IncidentsRequest,
    JobStatus,
    ResumeCheck,
    ShardDecision,
)
from seamarkd.cli.records import Source, source_of, stored_job
from seamarkd.common.jobs import ENDED
from seamarkd.remote.client import STATUS_TIMEOUT, DaemonClient
from seamarkd.remote.errors import UnreachableError
from seamarkd.views.activity import activity_of
from seamarkd.views.failures import dates_of


class Target(Struct, frozen=True):
    """The subject of ``seamark why``: a job, or one of its ranks, data sets or shards."""

    job: str
    rank: int | None = None
    dataset: str = ""
    shard: int = -1


class History(Struct):
    """The state of a job in one line, its incidents, and how its failed shards were retried."""

    summary: str
    incidents: list[Incident]
    decisions: list[ShardDecision]
    now: float
    """The current time, on the clock that the timestamps in ``decisions`` use."""
    dates: dict[int, float] = {}
    """Maps incident numbers to Unix times, where known."""
    notes: list[str] = []
    """The warnings that the ranks reported to the user."""
    checks: list[ResumeCheck] = []
    """The latest verdicts on the job's resumes, and its first difference."""
    count: int = 0
    """The job's total number of incidents, including those that were discarded or filtered out."""

    def __post_init__(self) -> None:
        self.count = self.incidents[-1].number if self.incidents else 0


def history_of(target: Target, config: Path | None, copies: Path | None = None) -> History:
    """The history of a standalone job, of a job of the cluster, or of one in the directory ``copies``.

    Raises:
        RefusedError: there is no such job.
    """
    source = source_of(target.job, config, copies)
    if source.address:
        with suppress(UnreachableError):
            return _from_coordinator(source, target)
    return _from_database(source, target)


def _from_coordinator(source: Source, target: Target) -> History:
    job = target.job
    with DaemonClient(source.address, source.key) as coordinator:
        status = coordinator.ask(lambda n: FollowJob(n, job), JobStatus, STATUS_TIMEOUT)
        incidents = coordinator.ask(lambda n: IncidentsRequest(n, job), Incidents, STATUS_TIMEOUT)
        shards = coordinator.ask(
            lambda n: DecisionsRequest(n, job, target.dataset, target.shard), Decisions, STATUS_TIMEOUT
        )
    summary = status.state.lower() + ("" if status.activity == IS_RUNNING else f": {activity_of(status)}")
    dates = dates_of(incidents)
    return History(summary, incidents.incidents, shards.decisions, shards.now, dates, status.notes, incidents.checks)


def _from_database(source: Source, target: Target) -> History:
    with stored_job(target.job, source) as (record, database, now):
        decisions = [
            decision
            for decision in database.decisions(target.job)
            if target.dataset in ("", decision.dataset) and target.shard in (-1, decision.shard)
        ]
        result = record.result.removeprefix("stopped: ")
        summary = f"{record.state.lower()}: {result}" if result else record.state.lower()
        if source.is_copy and record.state not in ENDED:
            # The job may still run on another host.
            summary += f" when its records were copied, {now - record.copied_at:.0f} s ago"
        incidents = database.incidents(target.job)
        dates, checks = record.incident_dates, record.checks.kept
        return History(summary, incidents, decisions, now, dates, record.notes, checks)
