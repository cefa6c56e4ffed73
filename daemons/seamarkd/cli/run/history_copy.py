"""Keeps a copy of a job's history on a host other than its master, for the master's successor."""

from __future__ import annotations

import contextlib
import time
from functools import partial

import msgspec

from seamark._protocol.codec import MAX_BODY, ProtocolError
from seamark._protocol.messages import Incident, Incidents, IncidentsRequest, JobStatus, RunHistory
from seamarkd.remote.client import STATUS_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.views.failures import dates_of

MOST_BYTES = MAX_BODY // 4
"""The size of the incidents that are passed on. They share a message with the job's arguments and environment."""
SETTLED_AFTER = 2.0
"""Seconds after which a request is repeated once, because the slower ranks add their times to an incident."""


class HistoryCopy:
    """Fetches a job's incidents whenever its status says that they have changed. It never waits for an answer.

    Args:
        coordinator: a connection that nothing else reads.
    """

    def __init__(self, coordinator: DaemonClient) -> None:
        self._coordinator = coordinator
        self._status: JobStatus | None = None
        self._records: Incidents | None = None
        self._ask_again_at: float | None = None
        self._step_date = -1.0
        self._heard_date = -1.0

    def observe(self, status: JobStatus) -> None:
        """Takes a status of the job, and the answers that have arrived."""
        before = self._status
        self._status = status
        if before is not None and before.state == "RUNNING" and status.step != before.step:
            self._step_date = time.time()
        self._receive()
        has_changed = before is None or _changes(status) != _changes(before)
        is_due = self._ask_again_at is not None and time.monotonic() >= self._ask_again_at
        if _has_records(status) and (has_changed or is_due):
            self._coordinator.send(partial(IncidentsRequest, job=status.job))
            self._ask_again_at = time.monotonic() + SETTLED_AFTER if has_changed else None

    def heard(self, silence: float) -> None:
        """Notes that the master has been silent for ``silence`` seconds."""
        self._heard_date = time.time() - silence

    def complete(self, status: JobStatus) -> None:
        """Takes the last status of a job whose master leaves, and waits briefly for its final records."""
        self.observe(status)
        self.heard(0.0)
        if _has_records(status):
            with contextlib.suppress(ProtocolError, RefusedError, UnreachableError):
                request = partial(IncidentsRequest, job=status.job)
                self._records = self._coordinator.ask(request, Incidents, STATUS_TIMEOUT)

    def history(self) -> RunHistory | None:
        """Returns what the next master should know; None if this master has added nothing to the history."""
        if self._status is None:
            return None
        return history_of(self._status, self._records, self._step_date, self._heard_date)

    def _receive(self) -> None:
        while message := self._coordinator.receive(0.0):
            if isinstance(message, Incidents):
                self._records = message


def history_of(status: JobStatus, records: Incidents | None, step_date: float, end_date: float) -> RunHistory | None:
    """Builds a history from a job's last status and records, either of which may be the newer one.

    Returns None if the job has neither started workers nor told any incidents.
    """
    records = records or Incidents(0, status.job, [])
    has_started = status.world_size > 0 or status.step > 0 or status.incidents > status.inherited
    if not has_started and not records.incidents:
        return None
    incidents = newest_within([one for one in records.incidents if one.number <= status.incidents], MOST_BYTES)
    verdicts = status.checks.counts if status.checks else {}
    return RunHistory(
        job=status.job,
        count=status.incidents,
        outcomes=status.outcomes,
        incidents=incidents,
        dates=dates_of(records),
        checks=[check for check in records.checks if check.number <= sum(verdicts.values())],
        verdicts=verdicts,
        continues_from=status.checks.continues_from if status.checks else 0,
        generation=status.generation if has_started else -1,
        step=status.step,
        step_date=step_date,
        end_date=end_date,
        preemption=status.result.removeprefix("stopped: ") if status.awaits_master else "",
    )


def newest_within(incidents: list[Incident], room: int) -> list[Incident]:
    """Returns as many of the newest incidents as fit into ``room`` bytes, oldest first."""
    kept = []
    for incident in reversed(incidents):
        room -= len(msgspec.msgpack.encode(incident))
        if room < 0:
            break
        kept.append(incident)
    return kept[::-1]


def _has_records(status: JobStatus) -> bool:
    return status.incidents > 0 or bool(status.checks and status.checks.counts)


def _changes(status: JobStatus) -> object:
    """Returns the parts of a status that change with the job's incidents and verdicts."""
    return status.incidents, status.outcomes, status.generation, status.recovered, status.checks
