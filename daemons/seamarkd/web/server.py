"""The HTTP server of the pages, on the event loop of the daemon."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import h11
import uvicorn
from starlette.applications import Starlette
from uvicorn.protocols.http.h11_impl import H11Protocol

from seamarkd.config.settings import SettingsError
from seamarkd.exit_codes import SUCCEEDED
from seamarkd.metrics.reading import Finish
from seamarkd.web.suite_view import SuiteView

CONNECTIONS = 256
"""Maximum number of concurrent connections. Further connections get HTTP 503."""
IDLE = 30
"""Seconds until a connection without a complete request ends."""
LONGEST_HEAD = 16_384
"""Maximum size of a request line and its headers, in bytes."""
SHUTDOWN_TIMEOUT = 2
"""Seconds that in-flight requests get to finish at shutdown."""


class _Connection(H11Protocol):
    """An HTTP connection that closes if no complete request arrives within ``IDLE`` seconds.

    Uvicorn's own timeout starts only after a response.
    """

    _idle_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._idle_timer = self.loop.call_later(IDLE, transport.close)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._watch()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._watch()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._stop()

    def _watch(self) -> None:
        """Runs the idle timer while a request is awaited or incomplete. Responses have no time limit."""
        if self.conn.their_state not in (h11.IDLE, h11.SEND_BODY):
            self._stop()
        elif self._idle_timer is None:
            self._idle_timer = self.loop.call_later(IDLE, self.transport.close)

    def _stop(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Disables Uvicorn's signal handling, because the daemon installs its own handlers."""
        yield


class WebServer:
    """Serves the pages until ``close``."""

    def __init__(self, listener: socket.socket, app: Starlette, suite: SuiteView) -> None:
        config = uvicorn.Config(
            app,
            http=_Connection,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            # The address of a visitor decides who may read, so no header may change it.
            proxy_headers=False,
            server_header=False,
            limit_concurrency=CONNECTIONS,
            timeout_keep_alive=IDLE,
            timeout_graceful_shutdown=SHUTDOWN_TIMEOUT,
            h11_max_incomplete_event_size=LONGEST_HEAD,
        )
        # Uvicorn would log several coloured lines at its start and its end.
        logging.getLogger("uvicorn").setLevel(logging.WARNING)
        self._suite = suite
        self._server = _Server(config)
        self._serving = asyncio.create_task(self._server.serve(sockets=[listener]))

    async def close(self) -> None:
        """Ends the server, and its connections to the daemons."""
        self._suite.close()
        self._server.should_exit = True
        await self._serving

    async def leave(self) -> int:
        await self.close()
        return SUCCEEDED

    def measure(self) -> Finish:
        """Returns a callback that yields an empty reading, because the web UI exports no metrics."""
        return dict


def listen(host: str, port: int) -> socket.socket:
    """Creates the web server's listening socket.

    Raises:
        SettingsError: another program has the address, or it is not one of this host.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=CONNECTIONS)
    except OSError as error:
        why = f"web.address: {host}:{port} can't be used: {error.strerror}: choose another address"
        raise SettingsError([why]) from None
