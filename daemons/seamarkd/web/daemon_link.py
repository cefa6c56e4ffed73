"""One connection to a daemon, which all browsers share."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import zmq

from seamark._protocol.codec import ProtocolError
from seamark._protocol.keys import Key
from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus, Message, Refused, StatusRequest
from seamark._protocol.sockets import connect, make_socket
from seamarkd.config.addresses import connectable
from seamarkd.remote.client import REPEAT_INTERVAL
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.runtime.channel import Channel


class DaemonLink:
    """Sends requests to a daemon, several at a time, and gives each caller its answer."""

    def __init__(self, context: zmq.Context[Any], address: str, key: Key | None) -> None:
        self._address = connectable(address)
        socket = make_socket(context, zmq.DEALER)
        connect(socket, self._address, key)
        # Answers of any head are taken, not only of the one with the highest epoch: most answers have no epoch, and
        # each belongs to a request.
        self._channel = Channel(socket, self._received, server=self._address)
        self._requests = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[Message]] = {}
        self._is_closed = False

    def close(self) -> None:
        """Closes the connection. Requests that are under way get no answer."""
        self._is_closed = True
        self._channel.close()

    async def ask[T: Message](self, make: Callable[[int], Message], answer: type[T], timeout: float) -> T:
        """Sends a request, resending it periodically until the reply arrives, and returns the reply.

        Raises:
            RefusedError: the daemon refused.
            UnreachableError: no answer within ``timeout`` seconds.
        """
        loop = asyncio.get_running_loop()
        request = next(self._requests)
        future = self._waiting[request] = loop.create_future()
        deadline = loop.time() + timeout
        try:
            while (left := deadline - loop.time()) > 0 and not self._is_closed:
                self._channel.send(make(request))
                await asyncio.wait({future}, timeout=min(left, REPEAT_INTERVAL))
                if future.done():
                    message = future.result()
                    if isinstance(message, Refused):
                        raise RefusedError(message.reason)
                    if isinstance(message, answer):
                        return message
                    break
        finally:
            del self._waiting[request]
        raise UnreachableError(f"no answer at {self._address} within {timeout:g} s")

    async def status[Status: (CoordinatorStatus, LighthouseStatus)](
        self, answer: type[Status], timeout: float
    ) -> Status | str:
        """The status of the daemon, or the reason why there is none."""
        try:
            return await self.ask(StatusRequest, answer, timeout)
        except (RefusedError, UnreachableError, ProtocolError) as error:
            return self._channel.mismatch or str(error)

    def _received(self, _: bytes, message: Message) -> None:
        future = self._waiting.get(getattr(message, "request", 0))
        if future is not None and not future.done():
            future.set_result(message)
