"""Runs the manager of a replica group on rank 0: a thread with its sockets. The rules are in ``manager_rules.py``."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from contextlib import suppress
from typing import Any

import zmq
from msgspec.structs import replace

from seamark._protocol.codec import ProtocolError, UnsendableError, decode, encode, refusal_of
from seamark._protocol.interfaces import bracketed
from seamark._protocol.keys import Key
from seamark._protocol.messages import Message, Refused
from seamark._protocol.sockets import bind, check_address, connect, make_socket, receive_signed, release_of
from seamark._replicas.access import AccessCheck
from seamark._replicas.manager_rules import Effect, ManagerCore, ManagerSettings, Reconnect, ToLighthouse, ToRank

log = logging.getLogger(__name__)

LEAVE_TIMEOUT = 1.0
"""Seconds that ``close`` waits for the lighthouse's acknowledgement.

If the leave message is lost, the lighthouse notices the missing heartbeats.
"""
LOCAL = "inproc://manager"
"""The address for ranks in the same process and ZeroMQ context."""


class ManagerThread:
    """Runs a replica group's manager and its sockets on a background thread.

    Args:
        context: the ZeroMQ context that it shares with the ranks of this process.
        settings: its identity; ``address`` is filled in once the port is known.
        host: this host's address for other hosts.
        key: only replica groups with this key may connect; None lets every process connect.
        keys_directory: the directory that ``key`` is from.
    """

    def __init__(
        self, context: zmq.Context[Any], settings: ManagerSettings, host: str, key: Key | None, keys_directory: str
    ) -> None:
        self._context = context
        self._key = key
        self._access = AccessCheck(context, keys_directory) if key is not None else None
        self._lighthouse_address = check_address(settings.lighthouse)
        self._listener = make_socket(context, zmq.ROUTER)
        bind(self._listener, f"tcp://{bracketed(host)}:*", key)
        port = self._listener.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2]
        self._listener.bind(LOCAL)
        self.address = f"tcp://{bracketed(host)}:{port}"
        self._identity = settings.incarnation.encode()
        self._lighthouse = self._connect()
        self._core = ManagerCore(replace(settings, address=self.address), time.monotonic())
        self._closing = False
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threading.Thread(target=self._serve, name="seamark-manager", daemon=True)

    def start(self) -> None:
        """Starts the thread that sends heartbeats and answers requests."""
        self._thread.start()

    def close(self) -> None:
        """Say goodbye to the lighthouse and end the thread. Its sockets are closed when this returns."""
        if self._closing:
            return
        self._closing = True
        os.eventfd_write(self._wake, 1)
        if self._thread.ident is not None:
            self._thread.join()
        os.close(self._wake)

    def _connect(self) -> zmq.Socket[Any]:
        socket = make_socket(self._context, zmq.DEALER, identity=self._identity)
        connect(socket, self._lighthouse_address, self._key)
        return socket

    def _serve(self) -> None:
        poller = zmq.Poller()
        for source in (self._listener, self._lighthouse, self._wake):
            poller.register(source, zmq.POLLIN)
        if self._access is not None:
            poller.register(self._access.socket, zmq.POLLIN)
        leave_by: float | None = None
        try:
            while True:
                now = time.monotonic()
                if self._closing and leave_by is None:
                    leave_by = now + LEAVE_TIMEOUT
                    poller.unregister(self._wake)
                    self._perform(poller, self._core.leave(now, "shut down"))
                if leave_by is not None and (self._core.left or now >= leave_by):
                    return
                until = self._core.wake_at() if leave_by is None else min(leave_by, self._core.wake_at())
                poller.poll(math.ceil(max(0.0, until - now) * 1_000))
                self._receive(poller)
                self._perform(poller, self._core.tick(time.monotonic()))
        finally:
            self._listener.close()
            self._lighthouse.close()
            if self._access is not None:
                self._access.socket.close()

    def _receive(self, poller: zmq.Poller) -> None:
        if self._access is not None:
            self._access.answer()
        for source in (self._listener, self._lighthouse):
            while (received := receive_signed(source)) is not None:
                frames = received.frames
                route = frames.pop(0) if source is self._listener else b""
                try:
                    message = decode(frames, release_of(received.last))
                except ProtocolError as error:
                    log.warning("dropped a frame: %s", error)
                    answer = refusal_of(frames, error) if source is self._listener else None
                    if answer is not None:
                        with suppress(zmq.ZMQError):
                            self._listener.send_multipart([route, *answer], zmq.NOBLOCK)
                    continue
                if source is self._listener and self._access is not None:
                    refused = self._access.refusal(received, message)
                    if refused is not None:
                        number = getattr(message, "request", 0)
                        self._send(self._listener, [route], Refused(number, "NOT_ALLOWED", refused.sentence))
                        continue
                now = time.monotonic()
                if source is self._listener:
                    self._perform(poller, self._core.from_rank(now, route, message))
                else:
                    self._perform(poller, self._core.from_lighthouse(now, message))
                    if source is not self._lighthouse:
                        break

    def _perform(self, poller: zmq.Poller, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case ToRank(route, message):
                    self._send(self._listener, [route], message)
                case ToLighthouse(message):
                    self._send(self._lighthouse, [], message)
                case Reconnect():
                    poller.unregister(self._lighthouse)
                    self._lighthouse.close()
                    self._lighthouse = self._connect()
                    poller.register(self._lighthouse, zmq.POLLIN)

    @staticmethod
    def _send(socket: zmq.Socket[Any], route: list[bytes], message: Message) -> None:
        try:
            socket.send_multipart([*route, *encode(message)], zmq.NOBLOCK)
        except UnsendableError as error:
            log.error("can't send %s: %s", type(message).__name__, error)
        except zmq.ZMQError as error:
            # A living peer repeats its request.
            log.debug("%s was not sent: %s", type(message).__name__, error)
