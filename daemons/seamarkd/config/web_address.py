"""Parses the address of the web page, which has the same format as a metrics address."""

from __future__ import annotations

from seamark._base.hostnames import is_loopback, with_brackets
from seamarkd.config.metrics_address import LOOPBACK, metrics_endpoint

USUAL_PORT = "29720"


def web_endpoint(address: str) -> tuple[str, int]:
    """The host and port of an address; raises ValueError as ``metrics_endpoint``."""
    host, port = metrics_endpoint(address, USUAL_PORT)
    return host, int(port)


def page_at(address: str, own_host: str) -> str:
    """Returns the URL of the web page. ``own_host`` is the name by which other hosts reach this host."""
    host, port = web_endpoint(address)
    if host in ("0.0.0.0", "::"):
        host = LOOPBACK if is_loopback(own_host) else own_host
    return f"http://{with_brackets(host)}:{port}"
