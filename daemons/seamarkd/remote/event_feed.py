"""A command's subscription to the events of the lighthouse."""

from __future__ import annotations

import time
from typing import Any, Self

import zmq

from seamark._protocol.codec import ProtocolError, decode
from seamark._protocol.messages import LighthouseStatus, Snapshot, SnapshotRequest, StatusRequest
from seamark._protocol.sockets import connect, make_socket, release_of
from seamark._protocol.topics import topics
from seamarkd.config.addresses import connectable
from seamarkd.config.settings import Settings
from seamarkd.remote.addresses import on_this_host
from seamarkd.remote.client import STATUS_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.runtime.echo import echo


class EventFeed:
    """A connection to the lighthouse, for snapshots of jobs and, with ``follow``, for new events.

    It subscribes before the first request for a snapshot, so that no event between the two is missed.
    """

    def __init__(self, settings: Settings, job: str | None, *, follow: bool) -> None:
        key = settings.key_for_questions()
        self._lighthouse = DaemonClient(connectable(settings.lighthouse.address), key)
        self._address = settings.lighthouse.address
        self._context: zmq.Context[Any] = zmq.Context()
        self.socket = make_socket(self._context, zmq.SUB)
        if follow:
            for prefix in topics(job):
                self.socket.subscribe(prefix)
            connect(self.socket, connectable(settings.lighthouse.events), key)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.socket.close()
        self._context.term()
        self._lighthouse.__exit__()

    def snapshot(self, job: str) -> Snapshot | None:
        """The lighthouse's snapshot of a job; None if it does not know the job.

        Raises:
            UnreachableError: no answer.
        """
        try:
            return self._lighthouse.ask(lambda n: SnapshotRequest(n, job), Snapshot, STATUS_TIMEOUT)
        except RefusedError:
            return None
        except UnreachableError:
            sentence = f"no answer from the lighthouse at {self._address} within {STATUS_TIMEOUT:g} s"
            raise UnreachableError(sentence) from None

    def jobs(self) -> list[str]:
        """The jobs that the lighthouse knows; none if it does not answer."""
        try:
            answer = self._lighthouse.ask(StatusRequest, LighthouseStatus, STATUS_TIMEOUT)
        except UnreachableError:
            return []
        return [group.job for group in answer.groups]

    def clock_offset(self) -> float | None:
        """Returns Unix time minus the lighthouse's event clock.

        Returns None if the lighthouse is on another host and does not respond.
        """
        try:
            answer = self._lighthouse.ask(StatusRequest, LighthouseStatus, STATUS_TIMEOUT)
        except UnreachableError:
            answer = None
        if answer is not None:
            return answer.wall_clock - answer.clock
        return time.time() - time.monotonic() if on_this_host(self._address) else None

    def receive(self, timeout: float = 1.0) -> object:
        """The next message of the subscription; None after ``timeout`` seconds, or if it can't be read."""
        if not self.socket.poll(max(0, int(timeout * 1_000))):
            return None
        topic, *frames = self.socket.recv_multipart(copy=False)
        try:
            return decode([frame.bytes for frame in frames], release_of(topic))
        except ProtocolError as error:
            echo(f"seamark: {error}", err=True)
            return None
