"""``seamark events``: prints the events of the lighthouse."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import click

from seamark._base.shell import seamark_command
from seamark._base.shortening import listed
from seamark._protocol.cause_codes import without_reporter
from seamark._protocol.messages import (
    CoordinatorStatus,
    Event,
    EventBeat,
    Failure,
    FailureEvent,
    Incidents,
    IncidentsRequest,
    QuorumEvent,
    ReplicaQuorumEvent,
    StatusRequest,
)
from seamarkd.cli.options import config_option
from seamarkd.cli.show.history import History, Target, history_of
from seamarkd.common.detectors import hangs_with_its_job
from seamarkd.common.json_records import with_all_fields
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import standalone_directory
from seamarkd.config.loading import load
from seamarkd.errors import StateError
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.client import STATUS_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.remote.event_feed import EventFeed
from seamarkd.remote.event_reader import EventReader
from seamarkd.runtime.echo import echo
from seamarkd.views.events import describe_event, published_at
from seamarkd.views.failures import dates_of

NO_TIME = "---------- --:--:--.---"


@click.command()
@click.argument("job", required=False)
@click.option("-f", "--follow", is_flag=True, help="Then print new events until Ctrl-C.")
@click.option("--since", type=click.FloatRange(min=0), metavar="SECONDS", help="Only events of the last SECONDS.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per event.")
@config_option
def events(job: str | None, follow: bool, since: float | None, as_json: bool, config: Path | None) -> int:
    """Prints failures, recoveries and quorums of the cluster's JOB, or of all its jobs.

    For a standalone job, use seamark why. Dates are in this host's time zone.

    The lighthouse keeps the latest events of each job. For older events, only the failures are shown, which the
    coordinator stores. Replica groups form a quorum in every step: only a changed one is printed, except by -f --json.

    \b
    Examples:
      seamark events
      seamark events train-3f2a --since 600
      seamark events -f --json
    """
    settings = load(config, os.environ, {})
    address, key = connectable(settings.coordinator.address), settings.key_for_questions()
    if job and not accepts_connections(connectable(settings.lighthouse.address)) and (hint := _standalone_hint(job)):
        raise UnreachableError(f"no cluster answers{hint}")
    with EventFeed(settings, job, follow=follow) as feed, DaemonClient(address, key) as coordinator:
        jobs = _jobs(coordinator, feed, job)
        offset = feed.clock_offset()
        if offset is None and since is not None:
            raise click.UsageError("--since needs the clock of the lighthouse, which is silent: run this on its host")
        not_before = time.time() - offset - since if since is not None and offset is not None else None
        reader = EventReader(feed.snapshot)
        printer = Printer(as_json=as_json, offset=offset, not_before=not_before, time_of=reader.time_of)
        for name, incidents in jobs.items():
            stored = _stored(coordinator, name, incidents, config)
            items = reader.history(name)
            printer.show_past(past_events(name, stored, items))
            printer.show(items)
        while follow:
            message = feed.receive()
            if isinstance(message, EventBeat):
                printer.show(reader.beat(message, job))
            elif isinstance(message, Event):
                printer.show(reader.event(message), just_received=message)
    return 0


def _jobs(coordinator: DaemonClient, feed: EventFeed, job: str | None) -> dict[str, int | None]:
    """Maps each job to show to its incident count. The count is None if the coordinator does not respond."""
    try:
        answer = coordinator.ask(StatusRequest, CoordinatorStatus, STATUS_TIMEOUT)
    except UnreachableError:
        if job is None:
            raise
        return {job: None}
    # Replica groups can run without a coordinator, so only the lighthouse knows their jobs.
    known: dict[str, int | None] = dict.fromkeys(feed.jobs(), 0)
    known.update((status.job, status.incidents) for status in answer.jobs)
    if job is None:
        return known
    if job not in known:
        raise click.UsageError(f"there is no job {job}; the jobs are: {listed(known) or 'none'}{_standalone_hint(job)}")
    return {job: known[job]}


def _standalone_hint(job: str) -> str:
    """Returns the end of an error message if a standalone job has this name, and otherwise an empty string."""
    if not os.path.isdir(os.path.join(standalone_directory(), job)):
        return ""
    return f". {job} is a standalone job: {seamark_command('why', job)} shows its failures"


def _stored(coordinator: DaemonClient, job: str, incidents: int | None, config: Path | None) -> History:
    """Returns a job's incidents from the coordinator, or from its database if the coordinator is down."""
    try:
        if incidents is None:
            return history_of(Target(job), config)
        if incidents:
            answer = coordinator.ask(lambda n: IncidentsRequest(n, job), Incidents, STATUS_TIMEOUT)
            return History("", answer.incidents, [], 0.0, dates_of(answer))
    except (RefusedError, UnreachableError, StateError):
        pass  # The latest events are shown anyway, because the lighthouse has them.
    return History("", [], [], 0.0)


def past_events(job: str, stored: History, items: Sequence[Event | str]) -> list[tuple[float, FailureEvent]]:
    """The failures in a job's records that are not among these events, each with its Unix time (-1 if unknown)."""
    known = {_identity(item.failure) for item in items if isinstance(item, FailureEvent)}
    known |= {_identity(other) for item in items if isinstance(item, QuorumEvent) for other in item.consequences}
    found: list[tuple[float, FailureEvent]] = []
    for incident in stored.incidents:
        began = min(failure.published_at for failure in incident.failures)
        at = stored.dates.get(incident.number, -1.0)
        found += [
            (at + failure.published_at - began if at >= 0 else at, FailureEvent(job, incident.group, 0, 0, failure))
            for failure in sorted(incident.failures, key=lambda failure: failure.published_at)
            if _identity(failure) not in known
        ]
    return found


def _identity(failure: Failure) -> tuple[str, str | float, int]:
    if hangs_with_its_job(failure):
        # The event has the process that reported the hang, and the stored failure the one that is waited for.
        return failure.kind, failure.published_at, failure.iteration
    return failure.kind, failure.incarnation, failure.iteration


@dataclass(slots=True)
class Printer:
    """Prints the output of an EventReader. In JSON mode, notices such as those about missed events go to stderr.

    ``offset`` is Unix time minus the lighthouse's clock, or None if unknown. Events earlier than ``not_before``, on the
    lighthouse's clock, are skipped. ``time_of`` gives the time of an event that has no field for it, or -1.
    """

    as_json: bool
    offset: float | None = None
    not_before: float | None = None
    time_of: Callable[[Event], float] = lambda event: -1.0
    _quorums: dict[str, int] = field(default_factory=dict, init=False)
    """The id of the latest printed quorum of each job's replica groups."""
    _reached: dict[str, float] = field(default_factory=dict, init=False)
    """The latest event timestamp of each job. Subsequent events without a timestamp are at least this recent."""

    def show(self, items: list[Event | str], just_received: Event | None = None) -> None:
        """Prints events and notices. If the event ``just_received`` has no time, it gets the present one."""
        sentences: list[str] = []
        for item in items:
            if isinstance(item, str):
                sentences.append(item)
                continue
            at = max(published_at(item), self.time_of(item))
            reached = self._reached[item.job] = max(at, self._reached.get(item.job, -1.0))
            if item is not just_received and self.not_before is not None and 0 <= reached < self.not_before:
                # Events that were missed before this one are too old as well.
                sentences.clear()
                continue
            self._print_sentences(sentences)
            sentences = []
            if self._is_repeat(item) and not self.as_json:
                continue
            event = without_reporter(item) if isinstance(item, FailureEvent) else item
            if self.offset is not None and at >= 0:
                self._print(event, at + self.offset)
            else:
                self._print(event, time.time() if item is just_received else -1.0)
        self._print_sentences(sentences)

    def _is_repeat(self, event: Event) -> bool:
        """Whether an event is a quorum of replica groups that has not changed since the one before."""
        if not isinstance(event, ReplicaQuorumEvent):
            return False
        before = self._quorums.get(event.job)
        self._quorums[event.job] = event.quorum_id
        return before == event.quorum_id

    def show_past(self, events: list[tuple[float, FailureEvent]]) -> None:
        """Prints older events, which only the coordinator has, each with its Unix time. They have no number."""
        for at, event in events:
            if self.not_before is None or self.offset is None or at >= self.not_before + self.offset:
                self._print(event, at)

    def _print(self, event: Event, at: float) -> None:
        """Prints an event; ``at``: its Unix time, or -1."""
        time_of_day = datetime.fromtimestamp(at).astimezone() if at >= 0 else None
        if self.as_json:
            kind = type(event).__name__.removesuffix("Event").lower()
            when = time_of_day.isoformat() if time_of_day else None
            click.echo(json.dumps({"time": when, "event": kind, **with_all_fields(event)}))  # noqa: TID251
            return
        clock = time_of_day.strftime("%Y-%m-%d %H:%M:%S.%f")[:-3] if time_of_day else NO_TIME
        number = f"#{event.sequence}" if event.sequence else "-"
        echo(f"{clock}  {event.job}  {number}  {event.group}  {describe_event(event)}")

    def _print_sentences(self, sentences: list[str]) -> None:
        for text in sentences:
            echo(f"{'' if self.as_json else ' ' * (len(NO_TIME) + 2)}{text}", err=self.as_json)
