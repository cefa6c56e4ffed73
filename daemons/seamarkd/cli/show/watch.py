"""Receives lighthouse events and job updates for ``seamark status --watch``."""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import partial
from typing import Self

from seamark._protocol.messages import Event, EventBeat, FailureEvent, FollowJob, JobStatus
from seamarkd.cli.show.status_tables import Fault
from seamarkd.common.detectors import is_planned
from seamarkd.config.addresses import connectable
from seamarkd.config.settings import Settings
from seamarkd.remote.client import DaemonClient
from seamarkd.remote.errors import UnreachableError
from seamarkd.remote.event_feed import EventFeed
from seamarkd.remote.event_reader import EventReader
from seamarkd.views.events import describe_event

FAULTS_KEPT = 50
JOBS_FOLLOWED = 50
"""Maximum number of jobs to subscribe to. Changes to other jobs appear with the next status poll."""
FOLLOW_AGAIN = 5.0
"""Seconds until a subscription to a job is renewed. The coordinator ends it after ten."""
MIN_INTERVAL = 0.1
"""Minimum number of seconds between two status requests, regardless of how many updates arrive."""


class Watcher:
    """Waits for changes, and keeps the latest faults."""

    def __init__(self, settings: Settings) -> None:
        self._feed = EventFeed(settings, None, follow=True)
        self._coordinator = DaemonClient(connectable(settings.coordinator.address), settings.key_for_questions())
        self._reader = EventReader(self._feed.snapshot)
        self._offset: float | None = None
        self._known: set[str] = set()
        self._states: dict[str, tuple[object, ...]] = {}
        self._follow_at = 0.0
        self.faults: list[Fault] = []
        """The most recent faults, newest first."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._feed.__exit__()
        self._coordinator.__exit__()

    def follow(self, jobs: Iterable[str]) -> None:
        """Subscribes to these running jobs, and reads the earlier faults of new ones. Both daemons must answer."""
        jobs = list(jobs)[-JOBS_FOLLOWED:]
        new = [job for job in jobs if job not in self._known]
        try:
            if self._offset is None:
                self._offset = self._feed.clock_offset()
            for job in new:
                self._take(self._reader.history(job))
                self._known.add(job)
        except UnreachableError:
            return
        if new or time.monotonic() >= self._follow_at:
            self._follow_at = time.monotonic() + FOLLOW_AGAIN
            for job in jobs:
                self._coordinator.send(partial(FollowJob, job=job))

    def wait(self, seconds: float) -> None:
        """Blocks for up to ``seconds``, returning early if a job changes or an event arrives."""
        began = time.monotonic()
        while (left := began + seconds - time.monotonic()) > 0:
            changed = self._has_changed(self._coordinator.receive(left, self._feed.socket))
            while (message := self._feed.receive(0.0)) is not None:
                changed = self._on_event(message) or changed
            if changed:
                time.sleep(max(0.0, began + MIN_INTERVAL - time.monotonic()))
                return

    def _has_changed(self, message: object) -> bool:
        """Whether ``message`` changes a job's state. Updates that only advance the step do not count."""
        if not isinstance(message, JobStatus):
            return False
        state = (message.state, message.iteration, message.alive, message.sentence)
        before, self._states[message.job] = self._states.get(message.job), state
        return before not in (None, state)

    def _on_event(self, message: object) -> bool:
        if isinstance(message, EventBeat):
            return self._take(self._reader.beat(message, None))
        return isinstance(message, Event) and self._take(self._reader.event(message))

    def _take(self, items: list[Event | str]) -> bool:
        for item in items:
            if isinstance(item, FailureEvent) and not is_planned(item.failure):
                at = item.failure.published_at + self._offset if self._offset is not None else -1.0
                self.faults.append(Fault(at, f"{item.job}: {describe_event(item)}"))
        self.faults.sort(key=lambda fault: -fault.at)
        del self.faults[FAULTS_KEPT:]
        return bool(items)
