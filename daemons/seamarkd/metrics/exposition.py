"""Serves the metrics of a daemon over HTTP, in the formats of ``prometheus_client``.

Only the thread of ``page.py`` imports this module, so a daemon without metrics never loads the library.
"""

from __future__ import annotations

import logging
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry, MetricsHandler, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family

from seamarkd.metrics.catalogue import Metric
from seamarkd.metrics.reading import Distribution, Reading, Value

log = logging.getLogger(__name__)

MOST_REQUESTS = 8
"""Maximum number of concurrent requests. Further connections are closed."""
ACCEPT_PAUSE = 0.1
"""Seconds to back off after ``accept`` fails. Without a free file descriptor, an immediate retry fails too."""
SILENCE = 5.0
"""Seconds after which a client that neither sends nor reads is cut off."""


def family(metric: Metric, value: Value | None = None) -> Family:
    """Converts a metric to a ``prometheus_client`` metric family. Without ``value``, the family has no samples."""
    if metric.kind == "histogram":
        histogram = HistogramMetricFamily(metric.name, metric.help)
        if isinstance(value, Distribution):
            histogram.add_metric([], _buckets(value), value.total)
        return histogram
    kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
    found: CounterMetricFamily | GaugeMetricFamily = kind(metric.name, metric.help, labels=metric.labels)
    if isinstance(value, Mapping):
        for labels, number in value.items():
            found.add_metric([labels] if isinstance(labels, str) else labels, number)
    elif isinstance(value, int | float):
        found.add_metric([], value)
    return found


def _buckets(value: Distribution) -> list[tuple[str, float]]:
    """Converts a distribution's per-bucket counts to the cumulative buckets that Prometheus expects."""
    names = ("+Inf" if limit == float("inf") else repr(float(limit)) for limit in value.limits)
    return list(zip(names, map(float, accumulate(value.counts)), strict=True))


class DaemonCollector:
    """Asks the daemon for its values whenever Prometheus asks for them."""

    def __init__(self, metrics: Sequence[Metric], read: Callable[[], Reading]) -> None:
        self._metrics = metrics
        self._read = read

    def describe(self) -> Iterable[Family]:
        """The metrics without values."""
        return [family(metric) for metric in self._metrics]

    def collect(self) -> Iterator[Family]:
        """The metrics that the daemon has now. A standby has few."""
        reading = self._read()
        for metric in self._metrics:
            if metric.name in reading:
                yield family(metric, reading[metric.name])


class _Handler(MetricsHandler):
    timeout = SILENCE

    def do_GET(self) -> None:  # noqa: N802 - the library's name
        try:
            super().do_GET()
        except OSError:
            raise  # the client has gone
        except Exception as error:
            log.warning("can't answer a request for metrics: %s", error)
            self.send_error(503, explain=f"{type(error).__name__}: {error}")


class MetricsServer(socketserver.ThreadingMixIn, socketserver.TCPServer):
    """The HTTP server for metrics. It binds on construction and serves when ``handle_request`` is called.

    Raises:
        OSError: it can't listen at this address.
    """

    allow_reuse_address = True
    daemon_threads = True
    block_on_close = False

    def __init__(self, host: str, port: int, metrics: Sequence[Metric], read: Callable[[], Reading]) -> None:
        registry = CollectorRegistry()
        registry.register(DaemonCollector(metrics, read))
        ProcessCollector(registry=registry)
        self._free = threading.Semaphore(MOST_REQUESTS)
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        self.address_family, address = found[0][0], found[0][4]
        super().__init__(address, _Handler.factory(registry))  # type: ignore[arg-type]

    def get_request(self) -> tuple[socket.socket, Any]:
        """Accepts a connection. ``handle_request`` ignores an OSError."""
        try:
            return super().get_request()
        except OSError:
            time.sleep(ACCEPT_PAUSE)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Handles a request on a new thread, or closes the connection if ``MOST_REQUESTS`` are in progress."""
        if not self._free.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except BaseException:  # the thread could not be started
            self._free.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Serves a request on its thread, then releases the semaphore that limits concurrency."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Logs a failed request at debug level only, because a client disconnect is not a daemon error."""
        log.debug("a request for metrics has failed", exc_info=True)
