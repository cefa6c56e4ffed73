"""Writes a job's file of ``job_history``. As a program, it does so once for a coordinator, which sends the facts."""

from __future__ import annotations

import os
import pickle
import socket
import sys
import time

import msgspec

from seamark._auto.record import names
from seamark._base.secret_texts import SecretTexts
from seamark._base.secret_values import stored_arguments
from seamark._base.urls import is_url
from seamark._protocol.messages import JobSpec
from seamarkd.cli import job_history
from seamarkd.cli.job_history import PastJob
from seamarkd.common.job_facts import JobFacts, given_location
from seamarkd.common.jobs import ENDED
from seamarkd.errors import StateError
from seamarkd.remote.errors import CommandError, RefusedError
from seamarkd.views.accounts import Accounts
from seamarkd.views.failures import dates_of

FAILURES = (OSError, CommandError, RefusedError, StateError)


class HistoryWriter:
    """Writes the history of one job, on this host and in its checkpoint directory.

    Attributes:
        location: the checkpoint directory that gets a copy; empty if there is none.
    """

    def __init__(self, spec: JobSpec) -> None:
        self._spec = spec
        self.location = given_location(spec)
        self._secrets = SecretTexts()
        self._secrets.add_job(spec.env, spec.argv[1:])
        self._has_earlier_jobs = False

    @property
    def run(self) -> str:
        """The job's ``PastJob.run``."""
        spec = self._spec
        return job_history.run_id(names.identity_of(spec.argv, spec.env), self.location or spec.cwd)

    def saves_to(self, directory: str) -> None:
        """Takes the directory of a training, which may be in a bucket that only the script has named."""
        if not self.location and is_url(directory):
            self.location = directory.partition(f"/{names.DIRECTORY}")[0]

    def write(self, facts: JobFacts, *, was_terminated: bool = False) -> None:
        """Stores the job's present state. Raises one of `FAILURES` if that is not possible."""
        job = self._past_job(facts, was_terminated)
        if not job.accounts.times:
            return
        # The error of a script may quote a secret.
        job = msgspec.convert(self._secrets.masked(msgspec.to_builtins(job)), PastJob)
        here = job_history.on_this_host()
        job_history.write(here, job)
        if not self.location:
            return
        store = job_history.beside_checkpoints(self.location)
        # The listing comes first: some servers create a mistyped bucket at the first write, and hide the mistake.
        if not self._has_earlier_jobs:
            for earlier in job_history.read(store, job.run):
                job_history.write(here, earlier)
            self._has_earlier_jobs = True
        job_history.write(store, job)

    def _past_job(self, facts: JobFacts, was_terminated: bool) -> PastJob:
        status = facts.status
        return PastJob(
            run=self.run,
            id=facts.submission,
            name=self._spec.name,
            host=socket.gethostname(),
            began=facts.began,
            seen=time.time(),
            result=f"{status.state.lower()}: {status.result}" if status.state in ENDED else "",
            is_preempted=was_terminated and status.state != "SUCCEEDED",
            has_finished_run=status.state == "SUCCEEDED",
            # The earlier masters have their own files.
            incidents=[one for one in facts.incidents.incidents if one.number >= status.inherited],
            dates=dates_of(facts.incidents),
            accounts=_accounts_of(facts),
            checks=facts.incidents.checks,
            continues_from=status.checks.continues_from if status.checks else 0,
            protected_step=status.step if status.tracked else 0,
            arguments=stored_arguments(self._spec.argv[1:]),
            end_code=status.end_code,
        )


def _accounts_of(facts: JobFacts) -> Accounts:
    accounts = Accounts(0.0)
    for report in facts.reports:
        accounts.add(report)
    return accounts


def main() -> None:
    """Writes the facts in this process's input, with the job's environment, which has its directories and keys."""
    facts: JobFacts = pickle.load(sys.stdin.buffer)
    os.environ.clear()
    os.environ.update(facts.spec.env)
    writer = HistoryWriter(facts.spec)
    writer.saves_to(facts.directory)
    try:
        writer.write(facts)
    except FAILURES as error:
        sys.exit(f"the history of job {facts.spec.name} is not up to date: {error}")


if __name__ == "__main__":
    main()
