"""Effects that the coordinator's core returns to its shell, besides ``Send``."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import Incident, Message, SubmitJob
from seamarkd.common.effects import Send
from seamarkd.common.host_clock import HostClock
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.record import JobRecord, record
from seamarkd.coordinator.shards.records import SavedDataset, ShardChanges


class ToLighthouse(Struct, frozen=True):
    """An effect that sends a message to the lighthouse."""

    message: Message


class Persist(Struct, frozen=True):
    """Write the job to the database before any later effect happens."""

    record: JobRecord
    incidents: tuple[Incident, ...]
    fresh: bool = False
    """A new run: delete everything about the previous job of this name, except ``kept``."""
    kept: tuple[SavedDataset, ...] = ()
    """Data sets of the previous run, in the state in which the new run begins with them."""


class LoadPreviousRun(Struct, frozen=True):
    """Load the previous run of this job name from the database, and pass it to ``Coordinator.begin``."""

    to: bytes
    message: SubmitJob
    guest: str = ""
    """The user of a shared cluster who submits the job."""


class DeleteJob(Struct, frozen=True):
    """Delete the job from the database."""

    job: str


class NotifyFollowers(Struct, frozen=True):
    """Send the job's status to its followers soon. Several changes may share one message."""

    job: str


type Effect = Send | ToLighthouse | Persist | DeleteJob | ShardChanges | NotifyFollowers | LoadPreviousRun


class CopyResult(Struct, frozen=True):
    """The result of one copy of a job (``--books``), which the shell passes to the core.

    Attributes:
        job: the job's name.
        trouble: why the copy failed; empty if it did not.
        ended: the copy has the end of the job.
        superseded: nothing was written, because a later run of the job has its copy there.
    """

    job: str
    trouble: str = ""
    ended: bool = False
    superseded: bool = False


def persist(job: Job, *, fresh: bool = False, kept: Iterable[SavedDataset] = ()) -> Persist:
    """Persists the job as it is now, with the incidents that have changed; see ``Persist``."""
    return Persist(record(job), job.incidents.take_changed(), fresh, tuple(kept))


def persist_and_answer(job: Job) -> list[Effect]:
    """Persists the job, and then sends the acknowledgements that have waited for that."""
    answers, job.ranks.held_answers = job.ranks.held_answers, []
    return [persist(job), *answers]


def with_clock(change: Persist | DeleteJob, clock: HostClock) -> Persist | DeleteJob:
    """Returns ``change`` with ``clock`` recorded as the clock that its timestamps refer to."""
    return replace(change, record=replace(change.record, clock=clock)) if isinstance(change, Persist) else change
