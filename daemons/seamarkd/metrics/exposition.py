"""Serves the metrics of a daemon over HTTP, in the formats of ``prometheus_client``.

Only the thread of ``page.py`` imports this module, so a daemon without metrics never loads the library.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family

from seamarkd.metrics.catalogue import Metric
from seamarkd.metrics.reading import Distribution, Reading, Value

log = logging.getLogger(__name__)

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


def start_server(host: str, port: int, metrics: Sequence[Metric], read: Callable[[], Reading]) -> WSGIServer:
    """Starts the HTTP server for metrics on a thread of its own.

    Raises:
        OSError: it can't listen at this address.
    """
    registry = CollectorRegistry()
    registry.register(DaemonCollector(metrics, read))
    ProcessCollector(registry=registry)
    server, _ = start_http_server(port, host, registry)
    # By default, a silent client would keep a thread and a descriptor of the daemon forever.
    server.RequestHandlerClass.timeout = SILENCE  # type: ignore[attr-defined]
    server.handle_error = lambda *_: log.debug("a client has gone", exc_info=True)  # type: ignore[method-assign]
    return server
