"""A relay on loopback that counts a job's traffic with a service."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading


class Relay(socketserver.ThreadingTCPServer):
    """Passes connections on to a service, and counts the bytes that clients have ``sent`` and ``received``."""

    daemon_threads, request_queue_size = True, 128

    def __init__(self, service: tuple[str, int]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.sent = 0
        self.received = 0
        self._service = service
        self._lock = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client: socket.socket, _address: object) -> None:
        with socket.create_connection(self._service) as service:
            (answers := threading.Thread(target=self._pass, args=(service, client, False), daemon=True)).start()
            self._pass(client, service, True)
            answers.join()

    def _pass(self, source: socket.socket, target: socket.socket, is_request: bool) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 20):
                with self._lock:
                    if is_request:
                        self.sent += len(data)
                    else:
                        self.received += len(data)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)
