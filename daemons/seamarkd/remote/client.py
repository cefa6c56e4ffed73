"""The client through which commands send requests to a daemon, retrying until a response or a deadline.

``DaemonClient`` is one connection. The functions below it open a connection for a single request.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import click
import zmq

from seamark._protocol.codec import OtherReleaseError, ProtocolError, UnsendableError, decode, encode
from seamark._protocol.interfaces import each_address
from seamark._protocol.keys import Key
from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus, Message, Refused, StatusRequest
from seamark._protocol.releases import ReleaseMismatch
from seamark._protocol.sockets import connect, encrypted, make_socket, receive_with_frame, release_of
from seamarkd.common.one_account import user_name
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.config.shared_suite import no_permission, owner_of
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.remote.key_handshake import KEY_ADVICE, key_refusal
from seamarkd.remote.zmtp_greeting import security_mechanism
from seamarkd.runtime.echo import echo

REPEAT_INTERVAL = 1.0
"""Seconds until a request without an answer is sent again."""
LEADER_TIMEOUT = 0.25
"""Seconds that one attempt to send waits for a connection to the leading head."""
WAIT_NOTICE_AFTER = 2.0
"""Seconds without an answer until the command prints that it waits."""
ANSWER_TIMEOUT = 5.0
STATUS_TIMEOUT = 2.0
"""Seconds to wait for the status of a daemon. A missing answer is a result, too."""
SEVERAL_NODES = (
    "If you have no standing cluster, run this command on every host with --master-addr and --node-rank, or under srun "
    "with one task per node (docs/guide/hosts.md)"
)


class DaemonClient:
    """A connection to the coordinator or the lighthouse; without a key it is not encrypted."""

    def __init__(self, address: str, key: Key | None = None) -> None:
        self._address = address
        self._key = key if key is not None and encrypted(address) else None
        self._context: zmq.Context[Any] = zmq.Context()
        self._socket = make_socket(self._context, zmq.DEALER)
        connect(self._socket, address, key)
        self._has_several_heads = len(each_address(address)) > 1
        self._repeat_after = REPEAT_INTERVAL
        """Seconds until the last request is sent again."""
        self._requests = itertools.count(1)
        self._printed: set[str] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._socket.close()
        self._context.term()

    @property
    def silence_hint(self) -> str:
        """A hint on why the daemon does not respond, such as no leading head or a wrong key. Empty if unknown."""
        if self._has_several_heads and not security_mechanism(self._address, LEADER_TIMEOUT):
            return " (no head leads: seamark doctor on a head says whether it reaches the database)"
        if self._key is not None:
            refusal = key_refusal(self._address, self._key)
            return f" ({refusal}: {KEY_ADVICE})" if refusal else ""
        if why := no_permission(self._address):
            return f" ({why})"
        if security_mechanism(self._address) == "CURVE":
            return " (it uses keys, and this configuration has none: set security.keys)"
        return ""

    def send(self, make: Callable[[int], Message]) -> int:
        """Sends a request without waiting; returns its number.

        Raises:
            RefusedError: the daemon would drop it, for instance because a text in it is too long.
        """
        request = next(self._requests)
        message = make(request)
        try:
            encode(message)
        except UnsendableError as error:
            raise RefusedError(str(error)) from None
        self._send(message)
        return request

    def _send(self, message: Message) -> None:
        if self._has_several_heads:
            # With several heads, the socket takes a message only when it has found the one that leads.
            self._socket.poll(int(LEADER_TIMEOUT * 1_000), zmq.POLLOUT)
        self._repeat_after = REPEAT_INTERVAL
        try:
            self._socket.send_multipart(encode(message), zmq.NOBLOCK)
        except zmq.Again:
            # With several heads none leads yet, so try again at once. With one, the queue is full only after thousands
            # of seconds without the daemon.
            self._repeat_after = 0.0 if self._has_several_heads else REPEAT_INTERVAL

    def receive(self, timeout: float, *others: int | zmq.Socket[Any]) -> Message | None:
        """Returns the next message, or None after ``timeout`` seconds or when a socket in ``others`` is readable.

        A message that can't be read is skipped. The command prints each such problem once.
        """
        try:
            return self._read(timeout, *others)
        except ProtocolError as error:
            if str(error) not in self._printed:
                self._printed.add(str(error))
                echo(f"seamark: {error}", err=True)
            return None

    def _read(self, timeout: float, *others: int | zmq.Socket[Any]) -> Message | None:
        """Receives and decodes one message, or returns None if none arrives.

        Raises ProtocolError for an undecodable message.
        """
        if self._socket not in zmq.select([self._socket, *others], [], [], max(0.0, timeout))[0]:
            return None
        received = receive_with_frame(self._socket)
        if received is None:
            return None
        frames, last = received
        return decode(frames, release_of(last))

    def ask[T: Message](self, make: Callable[[int], Message], answer: type[T], timeout: float) -> T:
        """Sends a request and waits for the answer. It repeats the request, so that a daemon may restart meanwhile.

        Raises:
            RefusedError: the daemon refused.
            UnreachableError: no answer within ``timeout`` seconds.
            ProtocolError: the answer can't be read.
        """
        request = self.send(make)
        now = time.monotonic()
        deadline = now + timeout
        repeat_at = now + self._repeat_after
        notice_at = now + WAIT_NOTICE_AFTER
        while (now := time.monotonic()) < deadline:
            if now >= notice_at:
                notice_at = deadline
                if why := no_permission(self._address):
                    raise UnreachableError(f"{self._address}: {why}; seamark run --standalone needs no cluster")
                echo(f"waiting for an answer from {self._address}", err=True)
            if now >= repeat_at:
                self._send(make(request))
                now = time.monotonic()
                repeat_at = now + self._repeat_after
            message = self._read(min(deadline, repeat_at) - now)
            if isinstance(message, Refused) and message.request in (request, 0):
                raise RefusedError(message.reason)
            if isinstance(message, answer) and getattr(message, "request", None) == request:
                return message
        raise UnreachableError(
            f"no answer from the coordinator at {self._address} within {timeout:g} s{self.silence_hint}. "
            f"seamark status shows what runs; {how_to_start(self._address)}; seamark run --standalone needs no cluster"
        )


def ask_coordinator[T: Message](config: Path | None, make: Callable[[int], Message], answer: type[T]) -> T:
    """Sends one request to the cluster's coordinator and waits for the answer. A refusal becomes a usage error."""
    settings = load(config, os.environ, {})
    try:
        with DaemonClient(connectable(settings.coordinator.address), settings.key("operator")) as coordinator:
            return coordinator.ask(make, answer, ANSWER_TIMEOUT)
    except RefusedError as error:
        raise click.UsageError(str(error)) from None


def ask(settings: Settings) -> tuple[CoordinatorStatus | str, LighthouseStatus | str]:
    """Returns the coordinator's and the lighthouse's status. An error message replaces a missing response."""
    return ask_both(settings.coordinator.address, settings.lighthouse.address, settings.key_for_questions())


def ask_both(
    coordinator: str, lighthouse: str, key: Key | None
) -> tuple[CoordinatorStatus | str, LighthouseStatus | str]:
    """Queries a coordinator and a lighthouse in parallel, and returns a status or an error message for each."""
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(ask_one, coordinator, CoordinatorStatus, key=key)
        second = pool.submit(ask_one, lighthouse, LighthouseStatus, key=key)
        return first.result(), second.result()


def ask_one[Status: (CoordinatorStatus, LighthouseStatus)](
    address: str, answer: type[Status], timeout: float = STATUS_TIMEOUT, key: Key | None = None
) -> Status | str:
    """The status of the daemon at an address, or the reason why there is none after ``timeout`` seconds."""
    with DaemonClient(connectable(address), key) as daemon:
        try:
            return daemon.ask(StatusRequest, answer, timeout)
        except UnreachableError:
            advice = f": {how_to_start(address)}" if on_loopback(connectable(address)) else ""
            return f"no answer at {address} within {timeout:g} s{daemon.silence_hint or advice}"
        except OtherReleaseError as error:
            return ReleaseMismatch(error)
        except (RefusedError, ProtocolError) as error:
            return f"{address}: {error}"


@contextmanager
def first_request(max_nodes: int) -> Iterator[None]:
    """Wraps a command's first request, and adds multi-node launch advice to an UnreachableError if needed."""
    try:
        yield
    except UnreachableError as error:
        if max_nodes == 1:
            raise
        raise UnreachableError(f"{error}. {SEVERAL_NODES}") from None


def how_to_start(address: str) -> str:
    """How to start the cluster whose coordinator or lighthouse has this address."""
    owner = owner_of(address) if address.startswith("ipc://") else os.geteuid()
    return "seamark up starts a cluster" if owner == os.geteuid() else f"{user_name(owner)} starts it with seamark up"
