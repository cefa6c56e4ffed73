"""Connects a TCPStore client with support for cancellation.

torch limits the time to connect, but then waits without a limit for the store's first answer (c10d/TCPStore.cpp,
``ping``). If the store's host disappears in between, the caller would wait forever. So a thread connects the client,
and its connection is cut when the time is over or the caller gives up.

A thread's own connection is recognised by when it appeared and by its port. So a given-up client is not cut while
another one connects to the same port, because it could be confused with that one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

from seamark._torch.aborts import shut_down
from seamark._torch.gloo_sockets import Socket, open_sockets
from seamark._torch.resolver import no_name_server

POLL_INTERVAL = 0.02
"""Seconds between two checks for connections of a given-up client, because torch retries until its timeout."""

ANSWER_PATIENCE = 0.5
"""Seconds until a given-up client is cut. A living store answers sooner, and a client that was cut would connect
again."""

TORCH_SPEAKS = 30.0
"""Seconds that torch may exceed its own timeout, since producing its first backtrace is slow."""

_telling_apart = threading.Lock()
_connecting: set[StoreConnection] = set()
"""Clients whose connection is not identified yet."""


class StoreConnection:
    """Connects a TCPStore client on a background thread, starting immediately.

    ``first`` is called with the client on that thread, before any other use. ``timeout`` is the number of seconds
    allowed for connecting and receiving an answer.
    """

    def __init__(self, host: str, port: int, timeout: float, first: Callable[[Any], None] = lambda _: None) -> None:
        self._host, self._port = host, port
        self._timeout = timeout
        self._first = first
        self._before: set[int] | None = None
        self._own: Socket | None = None
        self._changed = threading.Condition()
        self._made: tuple[Any, Socket] | None = None
        self._error: RuntimeError | None = None
        self._given_up = False
        self._cutting: threading.Thread | None = None
        self._thread = threading.Thread(target=self._connect, name="seamark-store-client", daemon=True)
        self._thread.start()

    def client(self) -> tuple[Any, Socket]:
        """Wait for the ``TCPStore`` client and its connection.

        Raises a RuntimeError if the store did not answer in time, or ``give_up`` was called.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._made or self._error or self._given_up, self._timeout)
            made, self._made = self._made, None
            error = self._error
        if made is not None and not self._given_up:
            return made
        self.give_up()
        raise error or RuntimeError(f"no answer within {self._timeout:g} s")

    def give_up(self) -> None:
        """End the connection attempt and free a thread that waits for it. Returns at once."""
        with self._changed:
            self._given_up = True
            self._made = None
            self._changed.notify_all()
            if self._cutting is None and self._thread.is_alive():
                self._cutting = threading.Thread(target=self._cut, name="seamark-store-cut", daemon=True)
                self._cutting.start()

    def join(self) -> None:
        """Wait until the threads of this connection attempt have exited.

        torch retries until its timeout, however often it is cut, and sleeps in between. So this can take until some
        seconds after the timeout, and until another client of the same port is connected or given up.
        """
        for thread in (self._thread, self._cutting):
            if thread is not None:
                thread.join(self._timeout + TORCH_SPEAKS)

    @property
    def over(self) -> bool:
        """Whether all threads of this connection attempt have exited."""
        return not self._thread.is_alive() and (self._cutting is None or not self._cutting.is_alive())

    def _connect(self) -> None:
        made: tuple[Any, Socket] | None = None
        failed: RuntimeError | None = None
        try:
            made = self._find_out()
            if made is not None:
                self._first(made[0])
        except RuntimeError as error:
            failed = error
        except Exception as error:
            failed = RuntimeError(f"{type(error).__name__}: {error}")
        with _telling_apart:
            _connecting.discard(self)
        with self._changed:
            if failed is not None:
                self._error = failed
            elif not self._given_up:
                self._made = made
            self._changed.notify_all()

    def _find_out(self) -> tuple[Any, Socket] | None:
        """Connect, and find out which connection is this client's own; None once it is given up."""
        # The store shows its socket only in repr(), which looks up its address by name: 5 s with a slow resolver.
        from torch.distributed import TCPStore

        while not self._given_up:
            with _telling_apart:
                _connecting.add(self)
                self._before = {connection.inode for connection in open_sockets()}
            with no_name_server():
                client = TCPStore(self._host, self._port, is_master=False, timeout=timedelta(seconds=self._timeout))
            with _telling_apart:
                new = self._opened()
                if len(new) == 1:
                    self._own = new[0]
                    _connecting.remove(self)
                    for other in _connecting:
                        if other._before is not None:
                            other._before.add(self._own.inode)
                    return client, self._own
        return None

    def _opened(self) -> list[Socket]:
        """Returns the connections to the store's port that were opened since this attempt started."""
        before = self._before
        if before is None:
            return []
        return [
            connection
            for connection in open_sockets()
            if connection.inode not in before and (connection.peer() or ("", 0))[1] == self._port
        ]

    def _cut(self) -> None:
        self._thread.join(ANSWER_PATIENCE)
        while self._thread.is_alive():
            # Without a free descriptor the sockets can't be listed: try again.
            with suppress(OSError), _telling_apart:
                for connection in self._to_cut():
                    shut_down(connection)
            self._thread.join(POLL_INTERVAL)

    def _to_cut(self) -> list[Socket]:
        if self._own is not None:
            return [self._own]
        wanted = (attempt for attempt in _connecting if attempt is not self and not attempt._given_up)
        return [] if any(other._port == self._port for other in wanted) else self._opened()
