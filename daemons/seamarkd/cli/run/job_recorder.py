"""Keeps a job's ``job_history`` file up to date while its command runs. Errors in recording never affect the job."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial

from seamark._protocol.messages import FollowJob, Incidents, IncidentsRequest, JobSpec, JobStatus, Report
from seamarkd.cli import job_history
from seamarkd.cli.job_history import PastJob
from seamarkd.cli.run.follower import Follower
from seamarkd.cli.run.history_writer import FAILURES, HistoryWriter
from seamarkd.common.job_facts import AFTER_A_CHANGE, UPDATE_EVERY, JobFacts, reports_of
from seamarkd.remote.client import STATUS_TIMEOUT, DaemonClient

AT_EXIT = 8.0
"""The timeout of the final update, in seconds."""


class JobRecorder:
    """A context manager that records a job's history on a background thread while a `Follower` monitors the job.

    If several hosts run the same command, only the host that submitted the job writes the history.
    """

    def __init__(self, spec: JobSpec, connect: Callable[[], DaemonClient], follower: Follower) -> None:
        self._spec = spec
        self._connect = connect
        self._follower = follower
        self._began = time.time()
        self._submission = follower.submission
        self._writer = HistoryWriter(spec)
        self._changed = threading.Event()
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._record, name="seamark-history", daemon=True)
        self._sign: object = None

    def __enter__(self) -> None:
        self._follower.on_status = self._take
        self._follower.earlier_jobs = self._earlier_jobs

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self._changed.set()
        if self._thread.ident:
            self._thread.join(AT_EXIT)

    def _earlier_jobs(self) -> list[PastJob]:
        with contextlib.suppress(*FAILURES):
            jobs = job_history.read(job_history.on_this_host(), self._writer.run)
            return job_history.unfinished([job for job in jobs if job.id != self._submission])
        return []

    def _take(self, status: JobStatus) -> None:
        directory = status.protection.directory if status.protection else ""
        self._writer.saves_to(directory)
        if (directory or self._writer.location) and not self._thread.ident:
            self._thread.start()
        if (sign := (status.state, status.incidents, directory, status.checks)) != self._sign:
            self._sign = sign
            self._changed.set()

    def _record(self) -> None:
        while True:
            is_last = self._has_ended.is_set()
            with contextlib.suppress(*FAILURES):
                self._update()
            if is_last:
                return
            self._changed.wait(UPDATE_EVERY)
            self._changed.clear()
            self._has_ended.wait(AFTER_A_CHANGE)

    def _update(self) -> None:
        name = self._spec.name
        with self._connect() as coordinator:
            reports = reports_of(
                self._submission, self._began, lambda make: coordinator.ask(make, Report, STATUS_TIMEOUT)
            )
            if not any(report.times for report in reports):
                return
            status = coordinator.ask(partial(FollowJob, job=name, is_recording=True), JobStatus, STATUS_TIMEOUT)
            incidents = coordinator.ask(partial(IncidentsRequest, job=name), Incidents, STATUS_TIMEOUT)
        facts = JobFacts(self._spec, self._submission, self._began, "", status, incidents, reports)
        self._writer.write(facts, was_terminated=self._follower.was_terminated)
