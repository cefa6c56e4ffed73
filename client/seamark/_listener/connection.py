"""One connection to the lighthouse for all listeners of a process that listen to the same jobs.

They share two sockets and a thread, so each event is received and decoded once.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import zmq

from seamark._base.scheduling import be_prompt, prompt
from seamark._protocol.codec import ProtocolError, decode, encode
from seamark._protocol.keys import Key
from seamark._protocol.messages import Event, EventBeat, Snapshot, SnapshotRequest
from seamark._protocol.own_cluster import Lighthouse
from seamark._protocol.sockets import connect, make_socket, receive_with_frame, release_of
from seamark._protocol.topics import topics

log = logging.getLogger(__name__)

REPEAT_INTERVAL = 1.0
"""Seconds after which a missing snapshot is requested again."""
PING_MS, PING_TIMEOUT_MS = 1_000, 5_000
"""The ZeroMQ heartbeat interval and timeout.

A subscriber sends nothing, so only heartbeats reveal that the lighthouse's host is gone.
"""
LOG_INTERVAL = 60.0
"""Seconds between two log lines about unreadable frames."""


class Subscriber(Protocol):
    """Receives the messages of a connection, on its thread. It must return quickly."""

    @property
    def wanted(self) -> Iterable[str]:
        """Jobs whose snapshot is still missing."""

    def hear(self, message: Event | Snapshot | EventBeat) -> Iterable[str]:
        """Process a message, and return the jobs to request a snapshot for."""

    def end(self) -> None:
        """Notifies the subscriber that the connection has closed."""


class Connection:
    """A subscription to the lighthouse's events, for one job or, with None, for all.

    Raises a ValueError if an address or the cluster's keys can't be used.
    """

    def __init__(self, lighthouse: Lighthouse, job: str | None) -> None:
        self._subscribers: tuple[Subscriber, ...] = ()
        """The current subscribers. The tuple is replaced atomically, so the thread never sees a partial update."""
        self._request = 0
        self._logged = -LOG_INTERVAL
        self._closing = False
        self._ended = False
        self._end_lock = threading.Lock()
        self._after_message: list[Callable[[], None]] = []
        """Deferred removals of subscribers that unsubscribed inside a callback."""
        self._context: zmq.Context[Any] = zmq.Context()
        try:
            key = lighthouse.key()
            # The first socket starts ZeroMQ's thread, which receives the events.
            with prompt():
                self._requests = _connected(self._context, key, zmq.DEALER, lighthouse.address)
            self._events = _connected(self._context, key, zmq.SUB, lighthouse.events, topics(job))
            self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        except BaseException:
            self._context.destroy(linger=0)
            raise
        self._thread = threading.Thread(target=self._serve, name="seamark-feed", daemon=True)
        self._thread.start()

    @property
    def is_calling(self) -> bool:
        """Whether the caller runs on this connection's thread, in a callback."""
        return threading.current_thread() is self._thread

    def add(self, subscriber: Subscriber) -> bool:
        """Add a subscriber from the next message on; False if the connection has ended."""
        with self._end_lock:
            if not self._ended:
                self._subscribers = (*self._subscribers, subscriber)
            return not self._ended

    def after_message(self, call: Callable[[], None]) -> None:
        """Call a function once all subscribers have received the present message."""
        self._after_message.append(call)

    def remove(self, subscriber: Subscriber) -> bool:
        """Remove a subscriber; True if it was the last one."""
        self._subscribers = tuple(other for other in self._subscribers if other is not subscriber)
        return not self._subscribers

    def close(self) -> None:
        """End the thread, which closes the sockets. Can be called twice, and by the thread itself."""
        self._closing = True
        with self._end_lock:
            if not self._ended:
                os.eventfd_write(self._wake, 1)
        if not self.is_calling:
            self._thread.join()

    def _serve(self) -> None:
        try:
            be_prompt(alone=True)
            self._listen()
        except Exception:
            log.exception("the connection to the lighthouse's events has failed: listeners receive nothing more")
        finally:
            with self._end_lock:
                self._ended = True
                os.close(self._wake)
            self._context.destroy(linger=0)
            for subscriber in self._subscribers:
                subscriber.end()

    def _listen(self) -> None:
        poller = zmq.Poller()
        for source in (self._requests, self._events, self._wake):
            poller.register(source, zmq.POLLIN)
        repeat_at = time.monotonic() + REPEAT_INTERVAL
        while not self._closing:
            # Read one message per poll: reading from an empty socket raises, which costs more than a poll.
            ready = [source for source, _ in poller.poll(max(0, int((repeat_at - time.monotonic()) * 1_000) + 1))]
            # Snapshots first: an event that is read before a newer snapshot would make it outdated.
            if self._requests in ready:
                self._read(self._requests)
            elif self._events in ready:
                self._read(self._events)
            if time.monotonic() >= repeat_at:
                repeat_at = time.monotonic() + REPEAT_INTERVAL
                self._ask(job for subscriber in self._subscribers for job in subscriber.wanted)

    def _read(self, socket: zmq.Socket[Any]) -> None:
        received = receive_with_frame(socket)
        if received is None:
            return
        frames, last = received
        if socket is self._events:
            del frames[0]  # the topic
        try:
            message = decode(frames, release_of(last))
        except ProtocolError as error:
            self._log_unreadable(error)
            return
        if isinstance(message, Event | Snapshot | EventBeat):
            self._ask([job for subscriber in self._subscribers for job in subscriber.hear(message)])
            while self._after_message:
                self._after_message.pop()()

    def _ask(self, jobs: Iterable[str]) -> None:
        """Request one snapshot of each job for all subscribers."""
        for job in dict.fromkeys(jobs):
            self._request += 1
            try:
                self._requests.send_multipart(encode(SnapshotRequest(self._request, job)), zmq.NOBLOCK)
            except zmq.Again:
                # Not connected now: the request is repeated.
                return

    def _log_unreadable(self, error: ProtocolError) -> None:
        now = time.monotonic()
        if now - self._logged >= LOG_INTERVAL:
            self._logged = now
            log.warning("dropped a frame of the lighthouse: %s (reason %s)", error, error.reason)


_connections: dict[tuple[int, Lighthouse, str | None], Connection] = {}
"""The open connections, keyed by PID, addresses and job.

The PID keeps a forked child from using its parent's connections.
"""
_lock = threading.Lock()


def _reset_lock() -> None:
    """Replaces the lock in a forked child, where a thread that held it no longer exists."""
    global _lock
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_lock)


class Subscription:
    """Attaches a subscriber to this process's `Connection` for the given addresses and job, creating it if needed."""

    def __init__(self, subscriber: Subscriber, lighthouse: Lighthouse, job: str | None) -> None:
        self._subscriber = subscriber
        self._key = (os.getpid(), lighthouse, job)
        with _lock:
            connection = _connections.get(self._key)
            if connection is None or not connection.add(subscriber):
                connection = _connections[self._key] = Connection(lighthouse, job)
                connection.add(subscriber)
        self._connection = connection

    @property
    def is_calling(self) -> bool:
        """Whether the caller runs in a callback of this connection, and would wait for itself."""
        return self._connection.is_calling

    def end(self) -> None:
        """End the subscription; the last one closes the connection. Can be called twice."""
        if self._connection.is_calling:
            self._connection.after_message(self._end)
        else:
            self._end()

    def _end(self) -> None:
        with _lock:
            last = self._connection.remove(self._subscriber)
            if last and _connections.get(self._key) is self._connection:
                del _connections[self._key]
        if last:
            self._connection.close()


def _connected(
    context: zmq.Context[Any], key: Key | None, kind: int, address: str, subscriptions: Iterable[bytes] = ()
) -> zmq.Socket[Any]:
    socket = make_socket(context, kind)
    socket.setsockopt(zmq.HEARTBEAT_IVL, PING_MS)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, PING_TIMEOUT_MS)
    if kind == zmq.DEALER:
        # Otherwise all requests of a time without a lighthouse would reach the next one at once.
        socket.setsockopt(zmq.IMMEDIATE, 1)
    for subscription in subscriptions:
        socket.subscribe(subscription)
    try:
        connect(socket, address, key)
    except zmq.ZMQError as error:
        raise ValueError(f"can't connect to {address}: {error.strerror}") from None
    return socket
