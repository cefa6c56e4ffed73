"""Accepts connections and messages only from allowed keys.

ZeroMQ asks about each new connection (ZAP), and channels ask about each message. The list of allowed keys is read again
every second, so that revoking a key needs no restart. A PUB socket does not know its subscribers: after a revocation,
its owner opens it again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import zmq

from seamark._protocol import zap
from seamark._protocol.authority import ABOUT_ANY_JOB, Receiver, Refusal
from seamark._protocol.keys import AllowList, Key
from seamark._protocol.messages import Message
from seamark._protocol.sockets import receive
from seamarkd.config.settings import Settings
from seamarkd.runtime.logs import Sparing
from seamarkd.runtime.rejections import Tally

log = logging.getLogger(__name__)

REFRESH_INTERVAL = 1.0
"""Seconds between two reads of the directory of keys."""
DRAIN_LIMIT = 256


class Authenticator:
    """The ZAP handler of a ZeroMQ context, which can have only one, with the directory of allowed keys."""

    def __init__(self, context: zmq.Context[Any], key: Key, directory: Path) -> None:
        self.key = key
        self.refused = Tally()
        """Refused connections, by reason."""
        self._allowed = AllowList(directory)
        self._on_revoked: list[Callable[[], None]] = []
        self._logged = Sparing()
        self._loop = asyncio.get_running_loop()
        # Without make_socket's options: this socket is only used inside the process.
        self._socket = context.socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.bind(zap.ENDPOINT)
        self._fd = int(self._socket.getsockopt(zmq.FD))
        self._loop.add_reader(self._fd, self._answer)
        self._closed = False
        self._timer = self._loop.call_later(REFRESH_INTERVAL, self._refresh)

    @classmethod
    def of(cls, context: zmq.Context[Any], settings: Settings) -> Self | None:
        """The authenticator of a lighthouse or coordinator; None if the cluster uses no keys.

        Raises:
            SettingsError: the daemons' key is missing, or can't be used.
        """
        key, directory = settings.key("daemon"), settings.keys_directory
        return cls(context, key, directory) if key is not None and directory is not None else None

    def refusal(
        self, receiver: Receiver, user: str, message: Message, foreign: Callable[[str, Message], bool]
    ) -> Refusal | None:
        """Why the owner of a public key may not send a message; None if it may.

        ``receiver`` is the daemon that received it. ``foreign`` says whether a message is about a job or member of
        another node than the named one. A client's key has no node: its name is empty, and jobs of the cluster are
        foreign.
        """
        refused = self._allowed.refusal(receiver, user, message)
        key = self._allowed.find(user)
        if refused is not None or key is None or key.role not in ("node", "client"):
            return refused
        if key.role == "node" and type(message) in ABOUT_ANY_JOB:
            return None
        if not foreign(key.name if key.role == "node" else "", message):
            return None
        job = getattr(message, "job", "")
        what = getattr(message, "member", "") or f"job {job}"
        sentence = f"the key {key.name} may not speak for {what}, which is another's ({type(message).__name__})"
        return Refusal("other_node", sentence, job)

    def when_revoked(self, act: Callable[[], None]) -> None:
        """Calls ``act`` whenever a key was revoked."""
        self._on_revoked.append(act)

    def close(self) -> None:
        """Stops answering, so that no new connections are accepted; may be called twice."""
        if self._closed:
            return
        self._closed = True
        self._timer.cancel()
        self._loop.remove_reader(self._fd)
        self._socket.close()

    def _answer(self) -> None:
        for _ in range(DRAIN_LIMIT):
            frames = None if self._closed else receive(self._socket)
            if frames is None:
                return
            reply = zap.answer(frames, self._allowed)
            self._socket.send_multipart(reply.frames)
            if reply.reason:
                self.refused[reply.reason] += 1
                if self._logged.due((reply.address, reply.reason)):
                    where = reply.address or "somewhere"
                    log.warning("refused a connection from %s: %s (reason %s)", where, reply.sentence, reply.reason)
        # The descriptor is edge-triggered: the remaining requests cause no new edge.
        self._loop.call_soon(self._answer)

    def _refresh(self) -> None:
        self._timer = self._loop.call_later(REFRESH_INTERVAL, self._refresh)
        revoked = self._allowed.refresh()
        if revoked:
            log.info("revoked keys: %s", ", ".join(revoked))
            for act in self._on_revoked:
                act()
