"""The clouds that ``agent.preemption_notice`` can name."""

from __future__ import annotations

METADATA_SERVICES = {
    "aws": "http://169.254.169.254",
    "azure": "http://169.254.169.254",
    "google": "http://metadata.google.internal",
}


def cloud_of(source: str) -> tuple[str, str] | None:
    """The cloud and the address of its metadata service, for ``CLOUD`` or ``CLOUD+ADDRESS``; None for other values."""
    cloud, plus, address = source.partition("+")
    if cloud not in METADATA_SERVICES:
        return None
    return cloud, address.rstrip("/") if plus else METADATA_SERVICES[cloud]
