"""The address of a daemon's metrics: ``HOST:PORT``, or a port alone for 127.0.0.1."""

from __future__ import annotations

from seamark._base.hostnames import normalized, problem_of, without_brackets
from seamarkd.config.settings import METRICS, AgentSettings, CoordinatorSettings, LighthouseSettings, Settings

LOOPBACK = "127.0.0.1"


def metrics_endpoint(address: str, usual_port: str) -> tuple[str, str]:
    """The host and port of an address. ``*`` as a host becomes ``0.0.0.0``.

    Raises:
        ValueError: the message says how to write the address.
    """
    example = f"{LOOPBACK}:{usual_port}"
    if "/" in address:
        raise ValueError(f"{address}: write the host and the port alone, as in {example}")
    host, colon, port = address.rpartition(":")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ValueError(f"{address}: write an IPv6 address in brackets, as in [::1]:{usual_port}")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65_536):
        raise ValueError(f"{address}: the port must be a number from 1 to 65535, as in {example}")
    if not colon:
        return LOOPBACK, str(int(port))
    if not host:
        raise ValueError(f"{address}: the host is missing, as in {example}")
    if host == "*":
        return "0.0.0.0", str(int(port))
    if problem := problem_of(host):
        raise ValueError(f"{address}: {problem}")
    return (LOOPBACK if host.lower() == "localhost" else normalized(without_brackets(host))), str(int(port))


def metrics_endpoint_of(settings: Settings, role: str, instance: int = 0) -> tuple[str, int] | None:
    """Where a daemon of this host listens for Prometheus; None if it does not. The web page has no metrics.

    ``instance`` is the number of an agent on its host. Each has a port of its own.
    """
    if role == "web":
        return None
    section: LighthouseSettings | CoordinatorSettings | AgentSettings = getattr(settings, role)
    if not section.metrics:
        return None
    host, port = metrics_endpoint(section.metrics, METRICS[f"{role}.metrics"])
    return host, int(port) + instance
