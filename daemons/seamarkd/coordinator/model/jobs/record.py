"""A job's record in the database, and the job that a coordinator restores from it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._protocol.messages import (
    OTHER_END,
    DatasetStatus,
    Failure,
    Incident,
    JobSpec,
    Note,
    Resume,
    Slot,
    StepLoss,
    StoreAddress,
    StoredVariables,
)
from seamarkd.common.host_clock import HostClock
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.failures.drill import Drill
from seamarkd.coordinator.model.failures.incidents import IncidentLog
from seamarkd.coordinator.model.failures.restart_limits import RestartBudget
from seamarkd.coordinator.model.failures.restore_errors import RestoreErrors
from seamarkd.coordinator.model.jobs.job import Job, submitted
from seamarkd.coordinator.model.jobs.parts import NOT_ENDED, Pause, State
from seamarkd.coordinator.model.training.checks import JobChecks
from seamarkd.coordinator.model.training.saves import Disks, Trainings

PLACES = {
    "spec": "spec",
    "state": "state",
    "generation": "generation",
    "iteration": "iteration",
    "restarts": "restarts",
    "process_restarts": "process_restarts",
    "slots": "slots",
    "incident_dates": "incident_dates",
    "checks": "checks",
    "result": "ending.result",
    "log_tail": "ending.log_tail",
    "outcome": "ending.outcome",
    "ended_at": "ending.at",
    "provisional_result": "ending.provisional_result",
    "end_code": "ending.code",
    "end_options": "ending.options",
    "failed_shard_lines": "ending.failed_shard_lines",
    "has_ended_unseen": "ending.has_ended_unseen",
    "store": "tcp_store.address",
    "master_addr": "tcp_store.master_addr",
    "master_port": "tcp_store.master_port",
    "store_node": "tcp_store.node",
    "submission": "origin.submission",
    "submitted_at": "origin.submitted_at",
    "user": "origin.user",
    "commands": "origin.commands",
    "submitter": "origin.submitter",
    "began_at": "origin.began_at",
    "command": "origin.command",
    "resume": "origin.resume",
    "variables": "origin.variables",
    "checkpoint": "saves.checkpoint",
    "disks": "saves.disks",
    "unread": "saves.unread",
    "trainings": "saves.trainings",
    "notice": "texts.notice",
    "notes": "texts.notes",
    "coded_notes": "texts.coded_notes",
    "firewall_notice": "texts.firewall_notice",
    "wrapped": "script.wrapped",
    "state_version": "script.state_version",
    "state_text": "script.state_text",
    "tracked": "script.tracked",
    "commits_steps": "script.commits_steps",
    "finished": "ranks.finished",
    "discarded": "ranks.discarded",
    "exited": "ranks.exited",
    "failed": "ranks.failed",
    "placement": "places.placement",
    "pause": "places.pause",
    "most_ranks": "places.most_ranks",
    "former_nodes": "places.former_nodes",
    "only_on": "places.only_on",
    "placed_at": "places.placed_at",
    "gpus": "places.gpus",
    "started_placement": "places.started_placement",
    "last_event": "quorum.last_event",
    "datasets": "data.datasets",
    "inputs": "data.inputs",
    "unopened": "data.unopened",
    "books": "data.books",
    "previous_runs": "data.previous_runs",
    "interruption": "restart.interruption",
    "drill": "restart.drill",
    "restore_errors": "restart.restore_errors",
    "last_step": "steps.last",
    "last_step_date": "steps.last_date",
    "losses": "steps.losses",
    "suspected_nodes": "network.suspected_nodes",
}
"""Where ``Job`` has each field that ``JobRecord`` stores unchanged."""
_STORED_NAMES = {
    "former_nodes": "left",
    "last_event": "heard",
    "most_ranks": "width",
    "previous_runs": "runs",
    "provisional_result": "last_result",
}
"""Fields of ``JobRecord`` that have another name in the database."""


class JobRecord(Struct, frozen=True, rename=_STORED_NAMES):
    """A job in the database. Times are of the monotonic clock of the host that wrote them; see ``on_clock``."""

    spec: JobSpec
    state: State
    generation: int
    iteration: int
    restarts: int
    process_restarts: int
    result: str
    slots: list[Slot]
    store: StoreAddress
    master_addr: str
    master_port: int
    log_tail: list[str]
    submission: str = ""
    outcome: State = "FAILED"
    submitted_at: float = 0.0
    ended_at: float = NOT_ENDED
    checkpoint: int = 0
    notice: str = ""
    wrapped: bool = False
    spent: list[float] = []
    finished: list[str] = []
    discarded: list[str] = []
    exited: dict[str, str] = {}
    state_version: int = 0
    state_text: str = ""
    store_node: str = ""
    placement: int = 0
    most_ranks: int = 0
    failed: list[str] = []
    former_nodes: list[str] = []
    last_event: tuple[int, int] = (0, 0)
    datasets: list[DatasetStatus] = []
    inputs: dict[str, str] = {}
    unopened: dict[str, bool] = {}
    books: str = ""
    previous_runs: list[str] = []
    copied_at: float = -1.0
    """When this copy of the record was made for ``--books``; negative in the coordinator's own database."""
    user: str = ""
    provisional_result: str = ""
    only_on: list[str] = []
    commands: dict[str, str] = {}
    unconfirmed: bool = False
    """The record is from a copy, and may be older than the job's last start or end: the nodes have to be asked."""
    clock: HostClock | None = None
    """The clock of ``submitted_at``, ``ended_at`` and ``spent``; None if it is not known."""
    submitter: str = ""
    began_at: float = -1.0
    placed_at: float = -1.0
    incident_dates: dict[int, float] = {}
    gpus: dict[str, list[str]] = {}
    notes: list[str] = []
    disks: Disks = {}
    unread: str = ""
    started_placement: int = 0
    tracked: bool = False
    trainings: Trainings = {}
    interruption: Failure | None = None
    last_step: int = 0
    last_step_date: float = -1.0
    commits_steps: bool = False
    suspected_nodes: dict[str, float] = {}
    drill: Drill | None = None
    checks: JobChecks = field(default_factory=JobChecks)
    losses: list[StepLoss] = []
    restore_errors: RestoreErrors = RestoreErrors()
    coded_notes: list[Note] = []
    end_code: str = ""
    end_options: tuple[str, ...] = ()
    outcomes: dict[str, int] = {}
    """The number of all incidents by their outcome."""
    failed_shard_lines: list[str] = []
    firewall_notice: str = ""
    has_ended_unseen: bool = False
    pause: Pause | None = None
    command: str = ""
    resume: Resume = ""
    variables: StoredVariables | None = None


def _stored_fields(job: Job) -> Iterator[tuple[str, Struct, str]]:
    """Yields the name of each stored field in the record, the part of ``job`` that has it, and its name there."""
    for name, place in PLACES.items():
        part, _, name_there = place.rpartition(".")
        yield name, getattr(job, part) if part else job, name_there


def record(job: Job) -> JobRecord:
    """The job's present state for the database."""
    kept = {name: _copy(getattr(part, name_there)) for name, part, name_there in _stored_fields(job)}
    spent = job.restart.budget.spent.copy()
    return JobRecord(**kept, spent=spent, outcomes=dict(job.incidents.outcomes))


def _copy(value: Any) -> Any:
    if isinstance(value, set):
        return sorted(value)
    return value.copy() if isinstance(value, list | dict) else value


def on_clock(record: JobRecord, clock: HostClock) -> JobRecord:
    """Returns the record with its timestamps converted to ``clock``, or unchanged if it names no clock."""
    ahead = clock.ahead_of(record.clock) if record.clock is not None else 0.0
    if ahead == 0.0:
        return record
    return replace(
        record,
        clock=clock,
        submitted_at=record.submitted_at + ahead,
        ended_at=record.ended_at if record.ended_at == NOT_ENDED else record.ended_at + ahead,
        spent=[at + ahead for at in record.spent],
    )


def restored(now: float, record: JobRecord, incidents: list[Incident]) -> Job:
    """The job from its record, after a restart of the coordinator."""
    job = submitted(now, record.spec)
    for name, part, name_there in _stored_fields(job):
        value = getattr(record, name)
        is_set = isinstance(getattr(part, name_there), set)
        setattr(part, name_there, set(value) if is_set else _copy(value))
    job.origin.submitted_at = _of_this_boot(now, record.submitted_at)
    if record.ended_at > now:
        job.ending.at = max(0.0, _of_this_boot(now, record.ended_at))
        job.origin.submitted_at = job.ending.at - (record.ended_at - record.submitted_at)
    job.restart.budget = RestartBudget(record.spec.max_restarts, (min(at, now) for at in record.spent))
    job.restart.generation_started_at = now
    job.incidents = IncidentLog(list(incidents), record.outcomes)
    job.texts.say(record.result)
    if job.state == "PENDING" and job.generation >= 0:
        job.places.queued_since = now  # it has run, and the record does not say until when
    return job


def without_environment(spec: JobSpec) -> JobSpec:
    """Returns an ended job's spec without its environment, which may contain secrets and is no longer needed."""
    return replace(spec, env={})


def _of_this_boot(now: float, at: float) -> float:
    """Maps a timestamp into the past.

    Timestamps from before a reboot may be ahead of the clock; they are moved to just before ``now`` and keep their
    order.
    """
    return at if at <= now else now - 1.0 / (1.0 + math.log1p(at - now))


KILLED = "its seamark run was killed"
"""The result of a standalone job that had not ended when its coordinator did."""


def over(record: JobRecord, now: float) -> JobRecord:
    """The record of a standalone job whose coordinator does not run: if the job had not ended, it has failed."""
    if record.state in ENDED:
        return record
    return replace(record, state="FAILED", result=KILLED, end_code=OTHER_END, ended_at=now)
