"""Sends and receives typed messages over a ZeroMQ socket on an asyncio loop.

A channel reads all waiting messages whenever the socket's file descriptor becomes readable. That is four to five times
cheaper than awaiting ``zmq.asyncio``, and a cancelled receive loses no message. The descriptor is edge-triggered, and
sending can consume an edge, so the channel also checks the socket after each read and each send. It reads a limited
number of messages at a time, so that timers still run. If single messages arrive very fast, it waits two milliseconds
to read several at once. It drops invalid messages and those that their sender may not send; it counts them, and logs
some of them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import zmq

from seamark._protocol.authority import Refusal
from seamark._protocol.codec import (
    LARGE_BODY,
    OtherReleaseError,
    ProtocolError,
    UnsendableError,
    decode,
    encode,
    refusal_of,
)
from seamark._protocol.interfaces import each_address
from seamark._protocol.messages import Message, Refused
from seamark._protocol.releases import VERSION, ReleaseMismatch, mismatch
from seamark._protocol.sockets import address_of, receive_signed, receive_with_frame, release_of
from seamarkd.runtime.leading_head import LeadingHead
from seamarkd.runtime.logs import Sparing
from seamarkd.runtime.peer_users import expected_users, user_of
from seamarkd.runtime.rejections import Tally
from seamarkd.runtime.unexpected import note_message

log = logging.getLogger(__name__)

DRAIN_LIMIT = 256
RUSH_GAP = 0.0005
"""Reads that are less than this many seconds apart count as one burst."""
RUSH_DRAINS = 64
"""Number of reads in a burst after which the channel pauses between reads to batch messages.

A few workers that exchange messages never reach it.
"""
RUSH_PAUSE = 0.002
"""Seconds to pause between reads during a burst. Heartbeats tolerate this delay."""
RUSH_OVER = 4
"""A burst ends when fewer than this many messages arrive during a pause."""
_NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)

Handler = Callable[[bytes, Message], None]
Authority = Callable[[str, Message], Refusal | None]
"""Takes the sender's public key, or its address if it has no key, and the message; returns why it is refused, or
None."""


_lease_check: Callable[[], None] | None = None


def guard(check: Callable[[], None]) -> None:
    """Installs a lease check that runs before this process handles or sends any message.

    ``check`` must exit the process if it no longer holds the leader lease.
    """
    global _lease_check
    _lease_check = check


class Channel:
    """Wraps a ZeroMQ socket to send typed messages and dispatch received ones to a handler.

    Args:
        socket: a bound or connected socket; the channel closes it.
        handler: called on the loop with the routing id or topic, which is empty for a DEALER, and the message.
        authority: checks each message before the handler; None accepts all.
        signed: pass the sender's public key to the authority.
        server: the address of a connected socket. Messages are dropped if another user's process listens there.
        one_leader: with several heads, handle only the leader's messages, the first of which must carry its epoch.
    """

    def __init__(
        self,
        socket: zmq.Socket[Any],
        handler: Handler | None = None,
        authority: Authority | None = None,
        *,
        signed: bool = False,
        server: str = "",
        one_leader: bool = False,
    ) -> None:
        self.socket = socket
        self.dropped = Tally()
        """Messages that were invalid or could not be sent, by reason."""
        self.refused = Tally()
        """Messages that their sender may not send, by reason."""
        self.mismatch: ReleaseMismatch | None = None
        """Why the last message was refused, if it came from another release."""
        self._handler = handler
        self._authority = authority
        self._expected = expected_users(server)
        self._leader = LeadingHead() if one_leader and len(each_address(server)) > 1 else None
        self._signed = signed or self._expected is not None
        kind = socket.getsockopt(zmq.TYPE)
        self._prefixed = kind in (zmq.ROUTER, zmq.SUB)
        self._routed = kind in (zmq.ROUTER, zmq.PUB)
        self._answers = kind == zmq.ROUTER
        self._loop = asyncio.get_running_loop()
        self._scheduled = False
        self._rush = 0
        self._drained_at = 0.0
        self._gathering: asyncio.TimerHandle | None = None
        self._logged = Sparing()
        self._closed = False
        self._frame: zmq.Frame | None = None
        """The last frame of the current message."""
        self.behind = False
        """Whether the last read reached ``DRAIN_LIMIT``, so that more messages may be queued."""
        if handler is not None:
            self._fd = int(socket.getsockopt(zmq.FD))
            self._loop.add_reader(self._fd, self._drain)
            self._schedule()

    @property
    def sender_address(self) -> str:
        """The address of the current message's sender, in ZeroMQ's form."""
        return address_of(self._frame) if self._frame is not None else ""

    def send(self, message: Message, to: bytes = b"") -> bool:
        """Sends without blocking; ``to`` is a ROUTER's peer or a PUB's topic. Returns False if it could not be queued.

        If an answer is too large to send, the peer gets the reason instead.
        """
        if self._closed:
            return False
        try:
            frames = encode(message)
        except UnsendableError as error:
            self.dropped["unsendable"] += 1
            if self._logged.due(type(message)):
                log.error("can't send %s: %s", type(message).__name__, error)
            if not self._answers or isinstance(message, Refused):
                return False
            frames = encode(Refused(getattr(message, "request", 0), "BAD_REQUEST", f"the reply can't be sent: {error}"))
        return self.forward([to, *frames] if self._routed else frames)

    def forward(self, frames: list[bytes]) -> bool:
        if self._closed:
            return False
        if _lease_check is not None:
            _lease_check()
        try:
            # send_multipart() and the enumeration of the flags cost more than sending itself.
            for frame in frames[:-1]:
                self.socket.send(frame, _MORE)
            # Without a copy, the queues of a thousand peers share the bytes of a large message.
            self.socket.send(frames[-1], _NOBLOCK, len(frames[-1]) <= LARGE_BODY)
        except zmq.ZMQError as error:
            self.dropped[f"send:{error.strerror}"] += 1
            return False
        finally:
            self._schedule()
        return True

    def catch_up(self) -> None:
        """Handles queued messages now, even during a batching pause.

        This lets the caller process them before a newer message from another socket.
        """
        if not self._closed:
            self._take()

    def close(self) -> None:
        """Stops reading and closes the socket; may be called twice."""
        if self._closed:
            return
        self._closed = True
        if self._gathering is not None:
            self._gathering.cancel()
        elif self._handler is not None:
            self._loop.remove_reader(self._fd)
        self.socket.close()

    def _schedule(self) -> None:
        if self._handler is not None and not self._scheduled and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        if self._closed or self._gathering is not None:
            self._scheduled = False
            return
        taken = self._take()
        if self._closed or taken == DRAIN_LIMIT:
            return
        now = self._loop.time()
        self._rush = self._rush + 1 if taken and now - self._drained_at < RUSH_GAP else 0
        self._drained_at = now
        if self._rush > RUSH_DRAINS:
            self._loop.remove_reader(self._fd)
            self._gathering = self._loop.call_later(RUSH_PAUSE, self._drain_gathered)

    def _drain_gathered(self) -> None:
        if self._take() >= RUSH_OVER and not self._closed:
            self._gathering = self._loop.call_later(RUSH_PAUSE, self._drain_gathered)
            return
        self._gathering = None
        self._rush = 0
        if not self._closed:
            self._loop.add_reader(self._fd, self._drain)
            self._schedule()

    def _take(self) -> int:
        """Handles the waiting messages, up to the limit; returns their number."""
        # A send during this read needs no further read: this one continues until no message is left.
        self._scheduled = True
        taken = DRAIN_LIMIT
        try:
            taken = self._handle_waiting()
        finally:
            self._frame = None
            # Also if a handler raised an error: the remaining messages cause no new edge.
            self._scheduled = False
            self.behind = taken == DRAIN_LIMIT
            if self.behind:
                self._schedule()
        return taken

    def _handle_waiting(self) -> int:
        for taken in range(DRAIN_LIMIT):
            if self._closed:
                return taken
            user = address = ""
            if self._signed:
                signed = receive_signed(self.socket)
                if signed is None:
                    return taken
                frames, user, address, self._frame = signed
            else:
                received = receive_with_frame(self.socket, routed=self._answers)
                if received is None:
                    return taken
                frames, self._frame = received
            prefix = frames.pop(0) if self._prefixed and frames else b""
            if self._expected is not None and user_of(address) not in (None, *self._expected):
                self._drop_stranger(address)
                continue
            try:
                message = decode(frames, release_of(self._frame))
            except ProtocolError as error:
                self._drop(prefix, address, frames, error)
                continue
            self.mismatch = None
            if self._authority is not None:
                refused = self._authority(user or address, message)
                if refused is not None:
                    self._refuse(prefix, user, address, message, refused)
                    continue
            if self._leader is not None and not self._leader.accepts(
                self.sender_address, getattr(message, "epoch", None)
            ):
                self.dropped["former_leader"] += 1
                continue
            assert self._handler is not None
            if _lease_check is not None:
                _lease_check()
            try:
                self._handler(prefix, message)
            except Exception as error:
                note_message(error, message)
                raise
        return DRAIN_LIMIT

    def _drop(self, peer: bytes, address: str, frames: list[bytes], error: ProtocolError) -> None:
        self.dropped[error.reason] += 1
        why = str(error)
        if isinstance(error, OtherReleaseError):
            why = mismatch(VERSION, error.release) if self._answers else why
            self.mismatch = ReleaseMismatch(why)
        answer = refusal_of(frames, error) if self._answers else None
        if answer is not None:
            self.forward([peer, *answer])
        if self._logged.due(peer):
            log.warning("dropped a frame of peer %r%s: %s (reason %s)", peer[:32], _at(address), why, error.reason)

    def _drop_stranger(self, address: str) -> None:
        self.dropped["other_user"] += 1
        if self._logged.due("other_user"):
            log.error("another user's process listens at a daemon's socket: its messages are dropped (%s)", address)

    def _refuse(self, peer: bytes, user: str, address: str, message: Message, refused: Refusal) -> None:
        self.refused[refused.reason] += 1
        if self._answers:
            number = getattr(message, "request", 0)
            self.send(Refused(request=number, code="NOT_ALLOWED", reason=refused.sentence, job=refused.job), peer)
        if self._logged.due((user or peer, refused.reason)):
            who = _at(address) or f" of peer {peer[:32]!r}"
            log.warning("refused a message%s: %s (reason %s)", who, refused.sentence, refused.reason)


def _at(address: str) -> str:
    return f" from {address}" if address else ""
