"""A proxy between the coordinator and PostgreSQL that cuts connections at chosen moments."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto


class Cut(Enum):
    """When the client's connection is cut next."""

    NEVER = auto()
    BEFORE_REQUEST = auto()
    """The next request reaches the server only after ``deliver``."""
    BEFORE_ANSWER = auto()
    """The server has done the next request, and the client does not hear of it."""


class Proxy:
    """Passes on bytes between clients and one server.

    Attributes:
        port: where it listens, on 127.0.0.1.
        cut: what happens to the next request.
    """

    def __init__(self, server: tuple[str, int]) -> None:
        self.cut = Cut.NEVER
        self.connections = 0
        self._server = server
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._sockets: list[socket.socket] = []
        self._held: dict[socket.socket, bytes] = {}
        """By connection to the server: the request that it did not get."""
        self._late: list[bytes] = []
        self._ended = threading.Event()
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def deliver(self) -> bytes:
        """Gives the server the request that was held back, and returns its answer."""
        ((server, request),) = self._held.items()
        server.sendall(request)
        server.shutdown(socket.SHUT_WR)
        assert self._ended.wait(60.0), "the server does not end the connection"
        return b"".join(self._late)

    def close(self) -> None:
        """Ends all connections."""
        for end in (self._listener, *self._sockets):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for end in (self._listener, *self._sockets):
            end.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            self.connections += 1
            server = socket.create_connection(self._server)
            self._sockets += [client, server]
            for work in (self._requests, self._answers):
                self._threads.append(threading.Thread(target=work, args=(client, server)))
                self._threads[-1].start()

    def _requests(self, client: socket.socket, server: socket.socket) -> None:
        with suppress(OSError):
            while data := client.recv(1 << 20):
                if self.cut is Cut.BEFORE_REQUEST:
                    self.cut = Cut.NEVER
                    self._held[server] = data
                    client.shutdown(socket.SHUT_RDWR)
                    return
                server.sendall(data)
            server.shutdown(socket.SHUT_WR)

    def _answers(self, client: socket.socket, server: socket.socket) -> None:
        with suppress(OSError):
            while data := server.recv(1 << 20):
                if server in self._held:
                    self._late.append(data)
                elif self.cut is Cut.BEFORE_ANSWER:
                    self.cut = Cut.NEVER
                    client.shutdown(socket.SHUT_RDWR)
                    return
                else:
                    client.sendall(data)
            if server in self._held:
                self._ended.set()
            client.shutdown(socket.SHUT_WR)


@contextmanager
def proxy_to(server: tuple[str, int]) -> Iterator[Proxy]:
    """A proxy that listens on a port of its own."""
    proxy = Proxy(server)
    try:
        yield proxy
    finally:
        proxy.close()
