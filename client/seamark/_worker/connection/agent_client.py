"""The only place where a worker opens a socket to its agent."""

from __future__ import annotations

import os
import secrets
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import zmq

from seamark._base.environment import WorkerEnvironment
from seamark._protocol import sockets
from seamark._protocol.codec import ProtocolError, decode, encode
from seamark._protocol.messages import Acknowledged, Message


class Outbox:
    """A thread-safe queue of outgoing messages for the thread that owns an `AgentClient`."""

    def __init__(self) -> None:
        self.messages: deque[Message] = deque()
        self.fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._is_open = True
        # It is reentrant, because a signal handler of the script may also change the shared state.
        self._lock = threading.RLock()

    def post(self, *messages: Message) -> None:
        """Add these messages, if any, and wake the owner."""
        self.messages.extend(messages)
        with self._lock:
            # After it is closed, its number may belong to another file.
            if self._is_open:
                os.eventfd_write(self.fd, 1)

    def take(self) -> Iterator[Message]:
        """Removes and yields the queued messages, oldest first."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.fd)
        while self.messages:
            yield self.messages.popleft()

    def close(self) -> None:
        """Close the descriptor. Later messages are never sent."""
        with self._lock:
            self._is_open = False
            os.close(self.fd)


class AgentClient:
    """A connection to the agent. It is neither thread-safe nor usable in a forked child.

    Args:
        address: the agent's socket address.
        identity: where the agent sends its messages. A later connection with the same identity takes them over.
        context: a ZeroMQ context, which the client leaves open. By default the client creates its own.
        outbox: if given, ``wait`` also returns when a message is posted to it.
        on_unreadable: gets the error about each message that ``receive`` drops.
    """

    def __init__(
        self,
        address: str,
        identity: str,
        *,
        context: zmq.Context[Any] | None = None,
        outbox: Outbox | None = None,
        on_unreadable: Callable[[ProtocolError], None] = lambda error: None,
    ) -> None:
        self._on_unreadable = on_unreadable
        self._owns_context = context is None
        with ExitStack() as on_error:
            context = context or on_error.enter_context(zmq.Context())
            self._socket = on_error.enter_context(sockets.make_socket(context, zmq.DEALER, identity=identity.encode()))
            self._socket.connect(sockets.check_address(address))
            self._poller = zmq.Poller()
            if outbox is not None:
                self._poller.register(self._socket, zmq.POLLIN)
                self._poller.register(outbox.fd, zmq.POLLIN)
            on_error.pop_all()

    def send(self, message: Message) -> bool:
        """Send without waiting; False if the message was dropped, because the agent does not read."""
        try:
            self._socket.send_multipart(encode(message), zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def wait(self, timeout_ms: int) -> bool:
        """Wait for a message from the agent or in the outbox; False after the timeout."""
        # Unlike a poller, the socket raises at once if it is closed.
        return bool((self._poller if self._poller.sockets else self._socket).poll(timeout_ms))

    def receive(self) -> Message | None:
        """The next readable message; None if none has arrived."""
        while (received := sockets.receive_with_frame(self._socket)) is not None:
            frames, last = received
            try:
                return decode(frames, sockets.release_of(last))
            except ProtocolError as error:
                self._on_unreadable(error)
        return None

    def close(self, linger_ms: int = 0) -> None:
        """Closes the connection, allowing up to ``linger_ms`` to flush unsent messages."""
        self._socket.close(linger_ms)
        if self._owns_context:
            self._socket.context.term()


def deliver(worker: WorkerEnvironment, message: Message, timeout_ms: int) -> bool | None:
    """Sends ``message`` to the agent over a new connection, from any thread.

    Returns whether the agent acknowledged it, or None if it could not be sent.

    Once the agent has it, neither a later message nor the end of this process can overtake it.
    """
    with (
        suppress(zmq.ZMQError, ValueError),
        # This also closes the socket if a restart interrupts the client while it opens or closes.
        zmq.Context() as context,
        closing(AgentClient(worker.address, secrets.token_hex(8), context=context)) as agent,
    ):
        agent.send(message)
        return agent.wait(timeout_ms) and isinstance(agent.receive(), Acknowledged)
    return None
