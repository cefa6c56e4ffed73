"""Who may read the pages. Pure rules.

The pages show the output of jobs. On loopback they are for the user of the suite, whom the kernel identifies. All
others need the token. A page of another site can't read them either: it would have to reach this server under a name of
its own (DNS rebinding), and such names are refused. If all visitors need the token, any name will do, because a browser
sends a cookie only to the name that has set it.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Collection, Mapping
from ipaddress import ip_address

from seamarkd.config.hostnames import is_loopback

FORWARDED = ("forwarded", "x-forwarded-for", "x-real-ip", "via")
"""Headers of a proxy, whose own address says nothing about the visitor."""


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
    """The name of the cookie. Browsers send it to all ports of a host, so each suite has its own."""
    return f"seamark-web-{hmac.digest(token.encode(), b'name of the cookie of seamark-web', hashlib.sha256).hex()[:8]}"


def cookie_of(token: str, ends_at: float) -> str:
    """The value of the cookie of a browser that has shown the token, valid until this Unix time.

    The token can't be found from it, and making one needs the token.
    """
    end = str(int(ends_at))
    return f"{end}.{hmac.digest(token.encode(), f'cookie of seamark-web until {end}'.encode(), hashlib.sha256).hex()}"


def cookie_valid(cookie: str, token: str, now: float) -> bool:
    """Whether this cookie was made with the token, and has not ended."""
    end = cookie.partition(".")[0]
    if not (end.isascii() and end.isdigit() and len(end) < 16):
        return False
    return same(cookie, cookie_of(token, int(end))) and now < int(end)


def same(given: str, expected: str) -> bool:
    """Compares secrets in a time that does not depend on where they differ."""
    return hmac.compare_digest(given.encode(errors="replace"), expected.encode())
