"""Access control rules for the web UI, as pure functions.

The pages show job output. Over loopback, the cluster's owner is identified by the kernel and needs no token; other
visitors need the token. To prevent DNS rebinding, in which another site reaches this server under its own name, unknown
host names are refused. If every visitor needs the token, any host name is accepted, because a browser sends a cookie
only to the host name that set it.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Collection, Mapping
from ipaddress import ip_address

from seamark._base.hostnames import is_loopback

FORWARDED = ("forwarded", "x-forwarded-for", "x-real-ip", "via")
"""Headers that mark a proxied request, whose source address does not identify the visitor."""


def _host_of(header: str) -> str:
    """The host of a Host header, without the port."""
    host = header.strip().lower()
    host = host[1 : host.index("]")] if host.startswith("[") and "]" in host else host.partition(":")[0]
    return host.rstrip(".")


def host_allowed(header: str, names: Collection[str]) -> bool:
    """Whether a request with this Host header is meant for this server: it has an IP address or one of these names."""
    host = _host_of(header)
    if host in {"localhost", *(name.lower() for name in names)}:
        return True
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_direct(address: str, headers: Mapping[str, str]) -> bool:
    """Whether a request comes from a process of this host that is probably no proxy.

    Proxies add headers, or pass on the name under which the visitor knows them. One that does neither can't be told
    from a browser: ``web.token_for_all`` is for it.
    """
    direct = is_loopback(_host_of(headers.get("host", "")))
    return direct and ip_address(address).is_loopback and not any(name in headers for name in FORWARDED)


def cookie_name(token: str) -> str:
    """Returns the login cookie's name. It differs per cluster, since browsers send cookies to all ports of a host."""
    return f"seamark-web-{hmac.digest(token.encode(), b'name of the cookie of seamark-web', hashlib.sha256).hex()[:8]}"


def cookie_of(token: str, ends_at: float) -> str:
    """Returns a signed login cookie value that expires at the Unix time ``ends_at``.

    The cookie does not reveal the token, and can't be forged without it.
    """
    end = str(int(ends_at))
    return f"{end}.{hmac.digest(token.encode(), f'cookie of seamark-web until {end}'.encode(), hashlib.sha256).hex()}"


def cookie_valid(cookie: str, token: str, now: float) -> bool:
    """Returns whether ``cookie`` was signed with ``token`` and has not expired."""
    end = cookie.partition(".")[0]
    if not (end.isascii() and end.isdigit() and len(end) < 16):
        return False
    return same(cookie, cookie_of(token, int(end))) and now < int(end)


def same(given: str, expected: str) -> bool:
    """Compares two secrets in constant time."""
    return hmac.compare_digest(given.encode(errors="replace"), expected.encode())
