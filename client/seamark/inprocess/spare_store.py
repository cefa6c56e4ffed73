"""Keeps a connected store client ready for the next restart.

Each new TCPStore connection looks up its peer's name on both sides, which takes seconds with a slow resolver. So the
next iteration's client is connected while this iteration trains. If the store has been restarted meanwhile, which its
incarnation tells, the client is useless.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from seamark._base.exceptions import StoreUnreachableError
from seamark._protocol.messages import StoreAddress
from seamark._torch.gloo_sockets import Socket
from seamark._torch.store_client import StoreConnection


class SpareStore:
    """Holds at most one pre-connected TCPStore client. ``timeout`` is the connection timeout in seconds."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._address = StoreAddress()
        self._spare: StoreConnection | None = None
        self._awaited: StoreConnection | None = None
        self._given_up: list[StoreConnection] = []

    def prepare(self, address: StoreAddress, first: Callable[[Any], None] = lambda _: None) -> None:
        """Connects the next client on a background thread, which calls ``first`` with it before any other use."""
        self._address = address
        self._spare = StoreConnection(address.host, address.port, self._timeout, first)

    def take(self, address: StoreAddress, unwanted: Callable[[], bool] = bool) -> tuple[Any, Socket]:
        """Returns a client connected to ``address``: the pre-connected one if it matches, otherwise a new one.

        ``unwanted`` tells whether the iteration that needs it has ended, in case ``free`` came too early. Raises a
        StoreUnreachableError if the store does not answer, or ``free`` was called.
        """
        spare, self._spare = self._spare, None
        if spare is not None and self._address == address:
            try:
                return self._wait(spare, unwanted)
            except RuntimeError:
                # The store may work again by now.
                pass
        elif spare is not None:
            self._give_up(spare)
        try:
            return self._wait(StoreConnection(address.host, address.port, self._timeout), unwanted)
        except RuntimeError as error:
            why = str(error).strip().split("\n", 1)[0]
            raise StoreUnreachableError(
                f"the job's TCPStore does not answer on {address.host}:{address.port}: {why}"
            ) from None

    def free(self) -> None:
        """Cancels a ``take`` that is blocked in another thread, without waiting for it."""
        awaited = self._awaited
        if awaited is not None:
            awaited.give_up()

    def close(self) -> None:
        """Close the spare client, and wait until no thread is connecting any more (see ``StoreConnection.join``)."""
        spare, self._spare = self._spare, None
        if spare is not None:
            self._give_up(spare)
        for attempt in self._given_up:
            attempt.join()
        self._given_up.clear()

    def _give_up(self, connection: StoreConnection) -> None:
        connection.give_up()
        self._given_up = [attempt for attempt in (*self._given_up, connection) if not attempt.over]

    def _wait(self, connection: StoreConnection, unwanted: Callable[[], bool]) -> tuple[Any, Socket]:
        self._awaited = connection
        try:
            if unwanted():
                connection.give_up()
            return connection.client()
        except RuntimeError:
            self._give_up(connection)
            raise
        finally:
            self._awaited = None
