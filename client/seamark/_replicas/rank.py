"""A rank's connection to the manager of its replica group, on a thread of its own.

The thread owns the socket. Callers give it a request and wait for the answer. Failures that the manager reports go to a
callback on the thread, because the caller may be blocked in a collective.
"""

from __future__ import annotations

import logging
import math
import os
import queue
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import zmq

from seamark._protocol.codec import ProtocolError, decode, encode
from seamark._protocol.keys import Key
from seamark._protocol.messages import FailureEvent, Message, RankQuorum, Refused
from seamark._protocol.sockets import connect, encrypted, make_socket, receive

log = logging.getLogger(__name__)

REPEAT_INTERVAL = 1.0
"""Seconds after which an unanswered request is sent again."""
FIRST_CHECK_INTERVAL = 0.25
"""Seconds without an answer after which a rank checks where the manager listens now. The interval then doubles each
time."""
LONGEST_CHECK_INTERVAL = 4.0
"""The longest interval, in seconds, because many ranks may wait for a manager that comes late."""
CLOSED = "this Manager was shut down"
ANSWER_MARGIN = 2.0
"""Seconds that a request may take beyond its timeout, so that the manager can report the reason."""


class ManagerError(RuntimeError):
    """The manager or the lighthouse refused a request; the message says why.

    Attributes:
        code: the code of the refusal.
    """

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


class QuorumTimeout(ManagerError, TimeoutError):
    """Raised when a quorum or commit vote times out, or the lighthouse is unreachable."""


class RankSession:
    """One rank's connection to a replica group's manager, served by a background thread.

    Args:
        context: a ZeroMQ context of this process.
        address: the manager's address.
        on_failure: called on the thread for every published failure of the job's replica groups.
        key: the key for TCP connections; None for unencrypted ones.
        find: returns the manager's present address, or "" if it is unknown; None for a manager that does not move.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        on_failure: Callable[[FailureEvent], None],
        key: Key | None = None,
        find: Callable[[], str] | None = None,
    ) -> None:
        self._context = context
        self._address = address
        self._key = key
        self._on_failure = on_failure
        self._find = find
        self._lock = threading.Lock()
        self._outgoing: deque[Message] = deque()
        self._answers: queue.SimpleQueue[Message] = queue.SimpleQueue()
        # Random, so that the manager does not take a restarted rank's request for a repeated one.
        self._request = secrets.randbits(40)
        self._pending: Message | None = None
        self.lost: set[str] = set()
        """Incarnations that were lost after the last quorum's answer."""
        self._closing = False
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threading.Thread(target=self._serve, name="seamark-rank", daemon=True)
        self._thread.start()

    def ask(self, make: Callable[[int], Message], timeout: float) -> Message:
        """Send the request that ``make`` builds from a number, and repeat it until it is answered.

        Raises:
            QuorumTimeout: there was no answer within ``timeout`` seconds, or the manager reports a timeout.
            ManagerError: the request was refused.
            ValueError: a value in the request is out of range.
        """
        with self._lock:
            if self._closing:
                raise ManagerError("UNREACHABLE", CLOSED)
            self._request += 1
            request = make(self._request)
            encode(request)  # raise in the caller if it can't be sent
            self._pending = request
            self._post(request)
            until = time.monotonic() + timeout + ANSWER_MARGIN
            patience = FIRST_CHECK_INTERVAL if self._find is not None else math.inf
            try:
                while True:
                    remaining = max(0.0, until - time.monotonic())
                    try:
                        answer = self._answers.get(timeout=min(patience, remaining))
                    except queue.Empty:
                        if patience < remaining:
                            patience = min(2 * patience, LONGEST_CHECK_INTERVAL)
                            self._follow_manager(request)
                            continue
                        sentence = f"the manager at {self._address} did not answer within {timeout:g} s"
                        raise QuorumTimeout("TIMEOUT", sentence) from None
                    if self._closing:
                        raise ManagerError("UNREACHABLE", CLOSED)
                    if getattr(answer, "request", None) == self._request:
                        break
            finally:
                self._pending = None
        if isinstance(answer, Refused):
            kind = QuorumTimeout if answer.code in ("TIMEOUT", "UNREACHABLE") else ManagerError
            raise kind(answer.code, answer.reason)
        return answer

    def close(self) -> None:
        """End the thread, close its socket, and free a waiting caller. A second call does nothing."""
        if self._closing:
            return
        self._closing = True
        self._answers.put(Refused(0, "UNREACHABLE", CLOSED))  # wakes a waiting caller
        os.eventfd_write(self._wake, 1)
        self._thread.join()
        with self._lock:  # so that no thread writes to a descriptor that is reused
            os.close(self._wake)

    def _follow_manager(self, request: Message) -> None:
        """Send the request again if another manager has replaced the first one."""
        assert self._find is not None
        address = self._find()
        if address not in ("", self._address):
            log.info("the manager listens at %s now, no longer at %s", address, self._address)
            self._address = address
            self._post(request)

    def _post(self, message: Message) -> None:
        self._outgoing.append(message)
        os.eventfd_write(self._wake, 1)

    def _serve(self) -> None:
        while not self._closing:
            self._converse(self._address)

    def _converse(self, address: str) -> None:
        """Exchange messages with the manager at this address, until it changes."""
        socket = make_socket(self._context, zmq.DEALER)
        try:
            if encrypted(address):
                connect(socket, address, self._key, self._key.public if self._key else "")
            else:
                socket.connect(address)
            poller = zmq.Poller()
            poller.register(socket, zmq.POLLIN)
            poller.register(self._wake, zmq.POLLIN)
            while not self._closing:
                ready = dict(poller.poll(int(REPEAT_INTERVAL * 1_000)))
                if self._address != address:
                    return  # the new messages are for the next connection
                if self._wake in ready:
                    os.eventfd_read(self._wake)
                sent = False
                while self._outgoing:
                    self._send(socket, self._outgoing.popleft())
                    sent = True
                heard = self._receive(socket)
                pending = self._pending
                if pending is not None and not sent and not heard:
                    self._send(socket, pending)
        finally:
            socket.close()

    def _send(self, socket: zmq.Socket[Any], message: Message) -> None:
        try:
            socket.send_multipart(encode(message), zmq.NOBLOCK)
        except zmq.Again:
            log.warning("the manager is not reading its messages: %s will be sent again", type(message).__name__)

    def _receive(self, socket: zmq.Socket[Any]) -> bool:
        heard = False
        while (frames := receive(socket)) is not None:
            try:
                message = decode(frames)
            except ProtocolError as error:
                log.warning("dropped a frame of the manager: %s", error)
                continue
            heard = True
            if isinstance(message, FailureEvent):
                self.lost.add(message.failure.incarnation)
                self._on_failure(message)
            else:
                if isinstance(message, RankQuorum):
                    self.lost.clear()  # members that were lost before this quorum and are in it have come back
                self._answers.put(message)
        return heard
