"""A daemon's ``/metrics`` endpoint. Errors here are logged and never stop the daemon.

Background threads serve the requests: they fetch the values from the daemon's event loop and format the response. They
run at the same priority as the loop, because a lower-priority thread could be preempted while it holds the GIL.
``SWITCH_INTERVAL`` is shortened so that the loop regains the GIL sooner.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from seamark._base.scheduling import go_first
from seamark._protocol.releases import VERSION
from seamarkd.metrics.catalogue import BY_ROLE
from seamarkd.metrics.reading import Finish, Reading

log = logging.getLogger(__name__)

SWITCH_INTERVAL = 0.0005
"""The GIL switch interval in seconds (``sys.setswitchinterval``), a tenth of Python's default."""
RETRY = 5.0
"""Seconds between two attempts to listen."""
LOOP_PATIENCE = 5.0
"""Seconds that a request waits for the event loop."""


class MetricsPage:
    """Serves one daemon's Prometheus metrics from a background thread.

    Args:
        role: lighthouse, coordinator or agent.
        host, port: where Prometheus connects.
    """

    def __init__(self, role: str, host: str, port: int) -> None:
        self.measure: Callable[[], Finish] | None = None
        """The callback that collects metrics on the event loop. None while the daemon is starting or is a standby."""
        self._role = role
        self._host = host
        self._port = port
        self._loop = asyncio.get_running_loop()
        self._closing = threading.Event()
        sys.setswitchinterval(SWITCH_INTERVAL)
        self._thread = threading.Thread(target=self._run, name="seamark-metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stops listening. Does not wait for the thread."""
        self._closing.set()

    def _run(self) -> None:
        if self._role == "lighthouse":
            go_first()
        complaint = ""
        while not self._closing.is_set():
            try:
                self._serve()
            except Exception as error:
                if str(error) != complaint:
                    complaint = str(error)
                    where = f"{self._role}.metrics: {self._host}:{self._port}"
                    log.error("%s: can't serve metrics, trying again every %g s: %s", where, RETRY, error)
            self._closing.wait(RETRY)

    def _serve(self) -> None:
        from seamarkd.metrics.exposition import start_server

        with start_server(self._host, self._port, BY_ROLE[self._role], self._read) as server:
            log.info("serving metrics", extra={"address": f"{self._host}:{self._port}"})
            self._closing.wait()
            server.shutdown()

    def _read(self) -> Reading:
        """Fetches the current metric values from the event loop, blocking the calling thread.

        Raises:
            RuntimeError: the event loop does not answer, or has ended.
        """
        asked = time.monotonic()
        answer: Future[tuple[float, Finish | None]] = Future()

        def ask() -> None:
            delay = time.monotonic() - asked
            try:
                answer.set_result((delay, self.measure() if self.measure is not None else None))
            except Exception as error:
                answer.set_exception(error)

        self._loop.call_soon_threadsafe(ask)
        try:
            delay, finish = answer.result(LOOP_PATIENCE)
        except TimeoutError:
            raise RuntimeError(f"the {self._role} is busy, and did not answer within {LOOP_PATIENCE:g} s") from None
        reading: Reading = {"seamark_build_info": {VERSION: 1.0}, "seamark_loop_delay_seconds": delay}
        if self._role != "agent":
            reading["seamark_leader"] = float(finish is not None)
        return reading | (finish() if finish is not None else {})
