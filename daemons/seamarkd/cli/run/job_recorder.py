"""Keeps a job's ``job_history`` file up to date. Errors in recording never affect the job."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable

import msgspec

from seamark._auto.record import names
from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR
from seamark._base.secret_texts import SecretTexts
from seamark._base.secret_values import stored_arguments
from seamark._base.urls import is_url
from seamark._protocol.messages import FollowJob, Incidents, IncidentsRequest, JobSpec, JobStatus, Report, ReportRequest
from seamarkd.cli import job_history
from seamarkd.cli.job_history import PastJob
from seamarkd.cli.run.follower import Follower
from seamarkd.common.jobs import ENDED
from seamarkd.errors import StateError
from seamarkd.remote.client import STATUS_TIMEOUT, DaemonClient
from seamarkd.remote.errors import CommandError, RefusedError
from seamarkd.views.accounts import Accounts
from seamarkd.views.failures import dates_of

EVERY, AFTER_A_CHANGE, AT_EXIT = 60.0, 3.0, 8.0
"""In seconds: the update interval, the delay until a restart's cost is known, and the timeout of the final update."""
FAILURES = (OSError, CommandError, RefusedError, StateError)


class JobRecorder:
    """A context manager that records a job's history on a background thread while a `Follower` monitors the job.

    If several hosts run the same command, only the host that submitted the job writes the history.
    """

    def __init__(self, spec: JobSpec, connect: Callable[[], DaemonClient], follower: Follower) -> None:
        self._spec, self._connect, self._follower, self._began = spec, connect, follower, time.time()
        self._submission = follower.submission
        given = spec.checkpoint_dir or spec.env.get(CHECKPOINT_DIR, "")
        # Without --auto-resume, a local checkpoint directory belongs to the script.
        self._location = given if AUTO_RESUME in spec.env or is_url(given) else ""
        self._changed, self._has_ended = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._record, name="seamark-history", daemon=True)
        self._secrets = SecretTexts()
        self._secrets.add_job(spec.env, spec.argv[1:])
        self._sign: object = None
        self._has_earlier_jobs = False

    def __enter__(self) -> None:
        self._follower.on_status = self._take
        self._follower.earlier_jobs = self._earlier_jobs

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self._changed.set()
        if self._thread.ident:
            self._thread.join(AT_EXIT)

    @property
    def _run(self) -> str:
        spec = self._spec
        return job_history.run_id(names.identity_of(spec.argv, spec.env), self._location or spec.cwd)

    def _earlier_jobs(self) -> list[PastJob]:
        with contextlib.suppress(*FAILURES):
            jobs = job_history.read(job_history.on_this_host(), self._run)
            return job_history.unfinished([job for job in jobs if job.id != self._submission])
        return []

    def _take(self, status: JobStatus) -> None:
        directory = status.protection.directory if status.protection else ""
        if not self._location and is_url(directory):
            self._location = directory.partition(f"/{names.DIRECTORY}")[0]
        if (directory or self._location) and not self._thread.ident:
            self._thread.start()
        if (sign := (status.state, status.incidents, directory, status.checks)) != self._sign:
            self._sign = sign
            self._changed.set()

    def _record(self) -> None:
        while True:
            is_last = self._has_ended.is_set()
            with contextlib.suppress(*FAILURES):
                self._write(self._ask())
            if is_last:
                return
            self._changed.wait(EVERY)
            self._changed.clear()
            self._has_ended.wait(AFTER_A_CHANGE)

    def _ask(self) -> PastJob | None:
        name = self._spec.name
        with self._connect() as coordinator:
            status = coordinator.ask(lambda number: FollowJob(number, name), JobStatus, STATUS_TIMEOUT)
            incidents = coordinator.ask(lambda number: IncidentsRequest(number, name), Incidents, STATUS_TIMEOUT)
            of_all = Accounts.from_pages(
                lambda after: coordinator.ask(lambda n: ReportRequest(n, self._began, after), Report, STATUS_TIMEOUT)
            )
        if not (times := [each for each in of_all.times if each.run == self._submission]):
            return None
        own = ([each for each in found if each.run == self._submission] for found in (of_all.faults, of_all.planned))
        return PastJob(
            run=self._run,
            id=self._submission,
            name=name,
            host=socket.gethostname(),
            began=self._began,
            seen=time.time(),
            result=f"{status.state.lower()}: {status.result}" if status.state in ENDED else "",
            is_preempted=self._follower.was_terminated and status.state != "SUCCEEDED",
            has_finished_run=status.state == "SUCCEEDED",
            # The earlier masters have their own files.
            incidents=[one for one in incidents.incidents if one.number >= status.inherited],
            dates=dates_of(incidents),
            accounts=Accounts(of_all.since, "", times, *own),
            checks=incidents.checks,
            continues_from=status.checks.continues_from if status.checks else 0,
            protected_step=status.step if status.tracked else 0,
            arguments=stored_arguments(self._spec.argv[1:]),
        )

    def _write(self, job: PastJob | None) -> None:
        if job is None:
            return
        # The error of a script may quote a secret.
        job = msgspec.convert(self._secrets.masked(msgspec.to_builtins(job)), PastJob)
        job_history.write(here := job_history.on_this_host(), job)
        if not self._location:
            return
        store = job_history.beside_checkpoints(self._location)
        # The listing comes first: some servers create a mistyped bucket at the first write, and hide the mistake.
        if not self._has_earlier_jobs:
            for earlier in job_history.read(store, job.run):
                job_history.write(here, earlier)
            self._has_earlier_jobs = True
        job_history.write(store, job)
