"""Checks who connects to a manager: only ranks of the cluster's replica groups, which all have the same key."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import Any

import zmq

from seamark._protocol import zap
from seamark._protocol.authority import Refusal
from seamark._protocol.keys import AllowList
from seamark._protocol.messages import Message
from seamark._protocol.sockets import Received, receive

log = logging.getLogger(__name__)

REFRESH_INTERVAL = 1.0
"""Seconds between two checks of the directory of keys, when messages arrive."""
LOG_INTERVAL = 60.0
"""Seconds between two log lines."""


class AccessCheck:
    """Handles ZeroMQ authentication (ZAP) requests on the manager's thread."""

    def __init__(self, context: zmq.Context[Any], keys_directory: str) -> None:
        self._allowed = AllowList(Path(keys_directory))
        self._refreshed_at = time.monotonic()
        self._logged = -LOG_INTERVAL
        self.socket = context.socket(zmq.REP)
        """The socket to poll."""
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.bind(zap.ENDPOINT)

    def answer(self) -> None:
        """Replies to all pending ZAP requests."""
        while (frames := receive(self.socket)) is not None:
            self._refresh()
            reply = zap.answer(frames, self._allowed)
            self.socket.send_multipart(reply.frames)
            if reply.reason:
                self._say(f"a connection from {reply.address}", reply.sentence)

    def refusal(self, received: Received, message: Message) -> Refusal | None:
        """Why this message is refused; None if it is not. A message without key and address comes from this process."""
        if not received.user and not received.address:
            return None
        self._refresh()
        refused = self._allowed.refusal("manager", received.user, message)
        if refused is not None:
            self._say(f"a message from {received.address}", refused.sentence)
        return refused

    def _refresh(self) -> None:
        now = time.monotonic()
        if now - self._refreshed_at >= REFRESH_INTERVAL:
            self._refreshed_at = now
            self._allowed.refresh()

    def _say(self, what: str, why: str) -> None:
        now = time.monotonic()
        if now - self._logged >= LOG_INTERVAL:
            self._logged = now
            log.warning("refused %s: %s", what, why)
