"""Parses and validates host names and IPv4 and IPv6 addresses, without DNS lookups.

Only the standard library is imported, as in ``seamarkd.cluster.hostfile``.
"""

from __future__ import annotations

import ipaddress
import re

LOOPBACK = frozenset(
    {"localhost", "localhost.localdomain", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback"}
)
"""The names that Debian and Red Hat give to 127.0.0.1 and ::1."""
NAME = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,252}[A-Za-z0-9_.])?")
NUMBERS = re.compile(r"[0-9]+(\.[0-9]+){3}")


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parses ``host`` as an IP address. Returns None if it is not one."""
    try:
        return ipaddress.ip_address(without_brackets(host))
    except ValueError:
        return None


def without_brackets(host: str) -> str:
    """Strips the brackets from an IPv6 address, as ssh and the socket module require. Other hosts are unchanged."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") and ":" in host else host


def with_brackets(host: str) -> str:
    """Puts an IPv6 address in brackets, so that a port can follow. Other hosts are unchanged."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def is_loopback(host: str) -> bool:
    """Whether the name or address always means the host itself."""
    address = parse_ip(host)
    return host.lower() in LOOPBACK if address is None else address.is_loopback


def problem_of(host: str) -> str:
    """Returns why ``host`` is not a valid host name or IP address, or an empty string if it is valid."""
    if parse_ip(host) is not None:
        return ""
    if NUMBERS.fullmatch(host):
        return f"{host} is not an IPv4 address: write four numbers from 0 to 255 without leading zeros"
    if NAME.fullmatch(host):
        return ""
    # Letters of other alphabets can look like ASCII letters, so the message names the first one.
    foreign = next((letter for letter in host if not letter.isascii()), "")
    return f"{host} is not a host name" + (f": it has {foreign} (U+{ord(foreign):04X})" if foreign else "")


def normalized(host: str) -> str:
    """Returns the canonical form of a host: lowercase, without a trailing dot, and with IPv6 zeros compressed."""
    address = parse_ip(host)
    return host.lower().rstrip(".") if address is None else str(address)
