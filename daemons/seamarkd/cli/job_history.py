"""Stores the history of a run's jobs, each of which may have run on a different machine. The format is persistent.

``seamark run`` keeps one file for each job in ``history`` beside the standalone jobs, and a copy in ``_seamark.jobs``
in the checkpoint directory. Each update has a new name, ``RUN.JOB.TIME.json``, so that it also works on a mount.
"""

from __future__ import annotations

import contextlib
import re
from typing import Any

import msgspec

from seamark._auto.record import names
from seamark._objects.locations import any_store
from seamark._objects.mount import Mount
from seamark._objects.store import ObjectStore
from seamark._protocol.messages import OTHER_EXPERIMENT, STOPPED_AS_DIFFERENT, FaultCost, Incident, ResumeCheck
from seamarkd.config.directories import standalone_directory
from seamarkd.coordinator.storage.migrations.incidents import upgrade_incidents
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION
from seamarkd.remote.errors import CommandError
from seamarkd.views.accounts import Accounts
from seamarkd.views.checks import first_difference
from seamarkd.views.text import date_and_time

FOLDER = "_seamark.jobs"
NAME = re.compile(r"(\w+)\.([0-9a-f]+)\.(\d+)\.json")
PATIENCE = 5.0
VERSION = 2
"""The version of the format. A file without one has version 1."""


class PastJob(msgspec.Struct):
    """The record of a job as of the Unix time ``seen``.

    Attributes:
        run: identifies the run, and is shared by all jobs of the same command.
        id: identifies the job, and is shared by all of its files.
        result: how the job ended; empty if it was still running.
        checks: the latest verdicts on the job's resumes, and its first difference.
        continues_from: the step at which the job has resumed the state of an earlier one; 0 if it has not.
        protected_step: its last step under ``--auto-resume`` or ``track``; 0 if there is none, or it is not known.
        arguments: those of its script, as ``stored_arguments`` returns them; None if they are not known.
        end_code: why it has ended, as in ``JobStatus``; empty if that is not known.
    """

    run: str
    id: str
    name: str
    host: str
    began: float
    seen: float
    result: str
    is_preempted: bool
    has_finished_run: bool
    incidents: list[Incident]
    dates: dict[int, float]
    accounts: Accounts
    checks: list[ResumeCheck] = []
    continues_from: int = 0
    protected_step: int = 0
    arguments: list[str] | None = None
    end_code: str = ""
    version: int = VERSION

    def summary(self, *, is_last: bool) -> str:
        """Describes where and when the job ran, and how it ended."""
        lost = "it still runs, or its machine is lost" if is_last else "it has vanished, probably with its machine"
        end = f"last seen at {date_and_time(self.seen, seconds=True)}: {lost}"
        outcome = (self.result or end).replace("cancelled: stopped: ", "stopped: ")
        outcome = f"preempted, {outcome}" if self.is_preempted else outcome
        return f"on {self.host} from {date_and_time(self.began, seconds=True)}, {outcome}"


def run_id(identity: str, location: str) -> str:
    """Returns ``PastJob.run`` for the run called ``identity`` in a checkpoint directory or a working directory."""
    return f"{names.checksum((identity, location)):08x}"


def on_this_host() -> ObjectStore:
    """Returns the local history store, which holds the jobs started here and the earlier jobs of their runs."""
    return Mount(str(standalone_directory().parent / "history"))


def beside_checkpoints(location: str) -> ObjectStore:
    """Returns the store for the copy of the job history in a checkpoint directory."""
    return any_store(f"{location}/{FOLDER}", PATIENCE)


def of_this_host() -> list[PastJob]:
    """Returns the jobs in the local history store, or an empty list if it can't be read."""
    with contextlib.suppress(OSError, StateError):
        return read(on_this_host())
    return []


def of_directory(location: str) -> list[PastJob]:
    """Returns the jobs recorded in a checkpoint directory. Raises CommandError if there are none or reading fails."""
    try:
        if jobs := read(beside_checkpoints(location)):
            return jobs
    except OSError as error:
        raise CommandError(str(error), CONFIGURATION) from None
    raise CommandError(
        f"no job has left its history in {location}: give the --checkpoint-dir of seamark run", CONFIGURATION
    )


def read(store: ObjectStore, run: str = "") -> list[PastJob]:
    """The jobs of a run, or of all runs, the oldest first. Raises an OSError if they can't be listed."""
    found = filter(None, map(NAME.fullmatch, sorted(store.listing().objects)))
    jobs = []
    for name in {each[2]: each[0] for each in found if run in ("", each[1])}.values():
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            jobs.append(_decode(store.get(name)))
    return sorted(jobs, key=lambda job: job.began)


def _decode(data: bytes) -> PastJob:
    stored = msgspec.json.decode(data, type=dict[str, Any])
    if stored.pop("version", 1) < VERSION:
        upgrade_incidents(stored.get("incidents", []))
    return msgspec.convert(stored, PastJob, str_keys=True)


def write(store: ObjectStore, job: PastJob) -> None:
    """Writes the file of a job, and deletes its older ones."""
    prefix = f"{job.run}.{job.id}."
    store.put(name := f"{prefix}{int(1_000 * job.seen)}.json", msgspec.json.encode(job))
    store.delete([other for other in store.listing().objects if other.startswith(prefix) and other < name])


def before(name: str, jobs: list[PastJob]) -> list[PastJob]:
    """Returns the earlier jobs of the run that was resumed by the latest job called ``name``.

    Those whose incidents it has inherited as a new master are left out.
    """
    own = next((job for job in reversed(jobs) if job.name == name), None)
    if own is None:
        return []
    earlier = unfinished([job for job in jobs[: jobs.index(own)] if job.run == own.run])
    return [job for job in earlier if not job.dates.items() & own.dates.items()]


def unfinished(jobs: list[PastJob]) -> list[PastJob]:
    """Returns those jobs of one command that follow the last one which has finished its run."""
    earlier: list[PastJob] = []
    for job in jobs:
        earlier = [] if job.has_finished_run else [*earlier, job]
    return earlier


def inherited_difference(earlier: list[PastJob], step: int) -> str:
    """Describes a difference that is part of the state which the ``earlier`` jobs of a run have saved at ``step``.

    Returns an empty string if there is none, for example because the state is from before the resume that differed.
    """
    for job in reversed(earlier):
        # A job that has stopped for its difference has saved nothing since.
        check = None if job.end_code in (OTHER_EXPERIMENT, STOPPED_AS_DIFFERENT) else first_difference(job.checks)
        if check and check.verdict.resumed_from < step:
            return f"in the earlier job {job.name}, {check.verdict.text}"
        if job.protected_step:
            step = min(step, job.continues_from)
    return ""


def add_accounts(accounts: Accounts, jobs: list[PastJob]) -> None:
    """Adds past jobs that are missing from ``accounts``.

    Each preemption or machine loss after which another job resumed the run is added as a fault.
    """
    known = {each.run for each in accounts.times}
    for at, job in enumerate(jobs):
        if job.seen < accounts.since or not (times := job.accounts.times):
            continue
        if times[0].run not in known:
            accounts.add(msgspec.structs.replace(job.accounts, since=accounts.since))
        following = next((later for later in jobs[at + 1 :] if later.run == job.run), None)
        if following and (job.is_preempted or not job.result):
            cause, pause = "preemption" if job.is_preempted else "lost machine", max(following.began - job.seen, 0.0)
            text = f"{cause}; the job {following.name} has resumed"
            accounts.faults.append(
                FaultCost(job.name, times[0].user, times[0].run, job.seen, cause, text, job.host, pause=pause)
            )
