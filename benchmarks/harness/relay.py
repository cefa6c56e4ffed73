"""A relay on loopback that counts a job's traffic with a service, and can throttle it."""

from __future__ import annotations

import contextlib
import math
import socket
import socketserver
import threading
import time

PIECES_PER_SECOND, LARGEST_PIECE = 25, 1 << 20
SMALL = 8192
"""Messages of at most so many bytes don't queue behind large transfers, as on a link with fair queueing."""
CATCHING_UP = 0.2
"""The seconds of a late wake-up that the next pieces make up for, so that a busy machine does not lower the rate."""


class Relay(socketserver.ThreadingTCPServer):
    """Passes connections on to a service, and counts the bytes that clients have ``sent`` and ``received``.

    Args:
        service: its address.
        rate: the bytes per second that all connections share, in each direction. It can be changed.
        listener: a listening socket to use, for example one of another network namespace.
    """

    daemon_threads, request_queue_size = True, 128

    def __init__(self, service: tuple[str, int], rate: float = math.inf, listener: socket.socket | None = None) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        if listener is not None:
            self.socket.close()
            self.socket = listener
            self.server_address = listener.getsockname()
        self.sent = 0
        self.received = 0
        self._service = service
        self.rate = rate
        self._busy_until = dict.fromkeys((True, False), 0.0)
        self._is_closed = False
        self._lock = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def cut(self) -> None:
        """Stops listening, and drops what has not been passed on yet."""
        self._is_closed = True
        self.shutdown()
        self.socket.close()

    def finish_request(self, client: socket.socket, _address: object) -> None:
        with socket.create_connection(self._service) as service:
            (answers := threading.Thread(target=self._pass, args=(service, client, False), daemon=True)).start()
            self._pass(client, service, True)
            answers.join()

    def _pass(self, source: socket.socket, target: socket.socket, is_request: bool) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(self._piece()):
                self._wait_for_turn(len(data), is_request)
                if self._is_closed:
                    break
                with self._lock:
                    if is_request:
                        self.sent += len(data)
                    else:
                        self.received += len(data)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    def _piece(self) -> int:
        return int(min(LARGEST_PIECE, max(2 * SMALL, self.rate / PIECES_PER_SECOND)))

    def _wait_for_turn(self, size: int, is_request: bool) -> None:
        with self._lock:
            now = time.monotonic()
            due = max(self._busy_until[is_request], now - CATCHING_UP) + size / self.rate
            self._busy_until[is_request] = due
        if size > SMALL and due > now:
            time.sleep(due - now)
