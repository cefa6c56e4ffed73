"""The address and network interface by which other hosts reach a host.

Debian maps a host's own name to 127.0.1.1, and many hosts have interfaces besides the one to their cluster: Docker's
bridge, a VPN, a management network. The first functions are pure rules: they choose among given addresses and
interfaces. The functions after them ask the resolver and the kernel. None sends a packet to the other host.
"""

from __future__ import annotations

import os
import re
import socket
import time
from collections.abc import Container, Iterable, Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from seamark._base import nccl_files

PEER = "SEAMARK_PEER"
"""An environment variable with the name of another host of the cluster. This host's address is the one from which it
sends to that host."""
LOCAL_NAMES = ("localhost", "ip6-localhost", "ip6-loopback")
WILDCARDS = ("*", "0.0.0.0", "::")
NAME_TIMEOUT = 20.0
"""Seconds to wait for a host name to resolve. In Kubernetes, a pod's name only resolves after the pod has started."""
_NAME_INTERVAL = 0.25
_DISCARD_PORT = 9
_GLOBAL = "00"
"""The scope of an address in /proc/net/if_inet6 that is valid beyond the host and its link."""


class Interface(NamedTuple):
    """A network interface that is up.

    Attributes:
        name: its name in the kernel, such as ``eth0``.
        addresses: its IP addresses.
        default: whether the default route uses it.
        bridge: whether it connects other interfaces, as Docker's ``docker0`` does.
        tunnel: whether there is only one host at its other end, as with a VPN.
    """

    name: str
    addresses: tuple[str, ...]
    default: bool = False
    bridge: bool = False
    tunnel: bool = False


def is_literal(host: str) -> bool:
    """Whether a host is given by an IP address and not by a name; ``127.1`` is an address, too."""
    try:
        return bool(socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST))
    except (OSError, UnicodeError):
        return False


def is_loopback(address: str) -> bool:
    """Whether only the host itself can reach this IP address."""
    return ip_address(address).is_loopback


def own_network_address(interfaces: Iterable[Interface]) -> str | None:
    """The address by which other hosts most likely reach the host with these interfaces; None if it has no network.

    Tunnels, and bridges without the default route, are the last choice. IPv4 goes before IPv6. A private address goes
    before a public one, because the head of a cluster often has both, and the other hosts are on the private network.
    """
    ranked: list[tuple[bool, int, bool, bool, int, str]] = []
    for interface in interfaces:
        aside = interface.tunnel or (interface.bridge and not interface.default)
        for text in interface.addresses:
            address = ip_address(text)
            if not address.is_loopback and not address.is_link_local:
                ranked.append((aside, address.version, address.is_global, not interface.default, len(ranked), text))
    return min(ranked)[-1] if ranked else None


def reachable(host: str, found: Sequence[str], source: str | None) -> str:
    """The address by which this host and others reach a host.

    Args:
        host: its name or address.
        found: the addresses from this host's resolver, IPv4 first; at least one.
        source: this host's address on the cluster's network. It is used if the name means this host and the resolver
            only knows a loopback address for it.
    """
    outside = [address for address in found if not is_loopback(address)]
    if source in outside:
        return str(source)
    if outside:
        return outside[0]
    means_loopback = is_literal(host) or host.lower().rstrip(".").removesuffix(".localdomain") in LOCAL_NAMES
    return found[0] if means_loopback or source is None else source


def listening(host: str, found: Sequence[str], own: Container[str], source: str | None) -> list[str]:
    """The addresses at which this host listens for clients that use this name. The first one is for other hosts.

    Clients use the first kind of address that the name has for them, IPv4 before IPv6. If this host's resolver knows
    its own name as a loopback address, local clients use that, and all others the network.

    Args:
        host, found, source: as for ``reachable``.
        own: all addresses of this host.
    """
    first = next((address for address in found if address in own and not is_loopback(address)), None)
    kind = ip_address(found[0]).version
    here = [ip for ip in found if ip_address(ip).version == kind and (ip in own or is_loopback(ip))]
    return list(dict.fromkeys([first or reachable(host, found, source), *here]))


def interface_with(address: str, interfaces: Mapping[str, Sequence[str]]) -> str | None:
    """The name of the interface that has this address of this host."""
    return next((name for name, addresses in interfaces.items() if address in addresses), None)


def host_of(endpoint: str) -> str:
    """The host of ``tcp://HOST:PORT``, without the brackets of an IPv6 address; empty for ``ipc://``."""
    scheme, _, place = endpoint.partition("://")
    return place.rpartition(":")[0].strip("[]") if scheme == "tcp" else ""


def each_address(text: str) -> list[str]:
    """Splits a comma-separated list of addresses, such as those of a cluster's leading and standby heads."""
    return re.split(r",\s*(?=tcp://|ipc://)", text)  # the path of a unix socket may have a comma, too


def bracketed(host: str) -> str:
    """The host as it is written before ``:PORT``."""
    return f"[{host}]" if ":" in host else host


# --- what the resolver and the kernel say -----------------------------------------------------------------


def look_up(host: str) -> list[str]:
    """The addresses of a host, IPv4 first, so that all hosts choose the same one; empty if the name is unknown."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):  # UnicodeError: the name is not valid for any host
        return []
    return list(
        dict.fromkeys(str(entry[4][0]) for entry in sorted(found, key=lambda entry: entry[0] != socket.AF_INET))
    )


def wait_for_name(host: str) -> list[str]:
    """Resolves a host name like ``look_up``, retrying an unknown name for up to ``NAME_TIMEOUT`` seconds."""
    deadline = time.monotonic() + NAME_TIMEOUT
    while not (found := look_up(host)) and time.monotonic() < deadline:
        time.sleep(_NAME_INTERVAL)
    return found


def interface_addresses() -> dict[str, tuple[str, ...]]:
    """The IP addresses of each interface of this host."""
    import psutil  # takes 20 ms, and most processes don't need it

    families = (socket.AF_INET, socket.AF_INET6)
    return {
        name: tuple(entry.address.partition("%")[0] for entry in addresses if entry.family in families)
        for name, addresses in psutil.net_if_addrs().items()
    }


def interfaces_up() -> list[Interface]:
    """This host's interfaces that are up."""
    import psutil

    default = _with_default_route()
    states = psutil.net_if_stats()
    return [
        Interface(
            name,
            addresses,
            default=name in default,
            bridge=Path("/sys/class/net", name, "bridge").exists(),
            tunnel="pointopoint" in getattr(states[name], "flags", ""),
        )
        for name, addresses in interface_addresses().items()
        if name in states and states[name].isup
    ]


def source_towards(address: str) -> str | None:
    """The address from which this host would send to another one; None without a route. No packet is sent."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((address, _DISCARD_PORT))
        except OSError:
            return None
        return str(probe.getsockname()[0])


def address_of(host: str) -> str:
    """The address by which all hosts reach this host or another one; the name itself if it is unknown."""
    found = look_up(host)
    if not found:
        return host
    return reachable(host, found, None if is_literal(host) else _network_address(found))


def own_address(host: str, head: str) -> str:
    """The address by which other hosts reach this one; the name itself if it is unknown.

    Of several networks it chooses the one to ``head``, the lighthouse's address ``tcp://HOST:PORT``, or several.
    """
    found = look_up(host)
    if not found:
        return host
    heads = [host_of(address) for address in each_address(head)]
    if not heads[0] or is_literal(host):
        return reachable(host, found, None)
    sources = (source_towards(address_of(there)) for there in heads if there not in WILDCARDS)
    source = next((ip for ip in sources if ip and (len(heads) == 1 or not is_loopback(ip))), None)
    return reachable(host, found, source or _network_address(found))


def _network_address(found: Sequence[str]) -> str | None:
    """This host's address on its cluster's network, if its name only leads to loopback addresses."""
    if not all(map(is_loopback, found)):
        return None
    peer = look_up(os.environ.get(PEER, "")) if os.environ.get(PEER) else []
    source = source_towards(peer[0]) if peer else None
    return own_network_address(interfaces_up()) if source is None or is_loopback(source) else source


def listening_addresses(host: str) -> list[str]:
    """Returns the local addresses to bind for ``host`` (see ``listening``), or the name if it does not resolve."""
    found = look_up(host)
    if not found or is_literal(host):
        return [host]
    own = {address for addresses in interface_addresses().values() for address in addresses}
    return listening(host, found, own, _network_address(found))


def needs_ipv6(host: str) -> bool:
    """Whether a host can only be reached by IPv6. Without an IPv6 network no name is looked up for this."""
    if not host or host in WILDCARDS or is_literal(host):
        return ":" in host
    if not _has_ipv6_network():
        return False
    # A name that is unknown now may be known later, and then leads through the only network that there is.
    return ":" in (look_up(host) or [own_network_address(interfaces_up()) or ""])[0]


def interface_towards(address: str) -> str | None:
    """The name of the interface through which this host and the one with this address reach each other."""
    source = source_towards(address)
    return None if source is None else interface_with(source, interface_addresses())


def torch_sockets(interface: str, env: Mapping[str, str]) -> dict[str, str]:
    """Returns environment variables that bind torch's sockets to ``interface``, omitting those already set.

    By default Gloo tells other hosts the address that this host's own name has here, which is 127.0.1.1 on Debian, and
    NCCL uses the first interface that is up.
    """
    found = {"GLOO_SOCKET_IFNAME": interface, "TP_SOCKET_IFNAME": interface}
    if "NCCL_SOCKET_IFNAME" not in nccl_files.configured(env):
        # Without "=" NCCL takes the name for a prefix. It does not know alias names such as eth0:1.
        found["NCCL_SOCKET_IFNAME"] = f"={interface.partition(':')[0]}"
    return {name: value for name, value in found.items() if name not in env}


def _has_ipv6_network() -> bool:
    return any(line[3:4] == [_GLOBAL] for line in _lines("/proc/net/if_inet6"))


def _with_default_route() -> set[str]:
    """The interfaces with a default route."""
    found = set()
    for line in _lines("/proc/net/route"):
        if len(line) > 7 and line[1] == line[7] == "00000000":
            found.add(line[0])
    for line in _lines("/proc/net/ipv6_route"):
        if len(line) > 9 and line[0].strip("0") == "" and line[1] == "00":
            found.add(line[9])
    return found


def _lines(path: str) -> list[list[str]]:
    try:
        return [line.split() for line in Path(path).read_text().splitlines()]
    except OSError:  # a kernel without IPv6
        return []
