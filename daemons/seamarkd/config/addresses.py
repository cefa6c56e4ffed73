"""Addresses of daemons, as other programs connect to them."""

from __future__ import annotations

from seamark._base.hostnames import is_loopback
from seamark._protocol.interfaces import each_address, host_of, interface_addresses, look_up
from seamark._protocol.own_cluster import connectable as connectable
from seamarkd.config.settings import Settings, SettingsError


def on_loopback(address: str) -> bool:
    """Whether only this host can reach the address."""
    return not address.startswith("tcp://") or all(is_loopback(host_of(endpoint)) for endpoint in each_address(address))


def own_part(address: str, host: str) -> str:
    """Returns this host's entry in a list of head addresses. ``host`` is this host's ``agent.host`` setting.

    Raises:
        ValueError: none belongs to this host, or more than one.
    """
    heads = each_address(address)
    if len(heads) == 1:
        return address
    own = [head for head in heads if host_of(head) == host]
    if not own:
        here = {ip for addresses in interface_addresses().values() for ip in addresses}
        own = [head for head in heads if any(ip in here or is_loopback(ip) for ip in look_up(host_of(head)))]
    if len(own) != 1:
        which = "none" if not own else "more than one"
        raise ValueError(f"{which} of {', '.join(heads)} is an address of this host: set agent.host to the right one")
    return own[0]


def check_database(settings: Settings) -> None:
    """Raises SettingsError if this host is one of several heads and has no database that they share."""
    if len(each_address(settings.coordinator.address)) > 1 and not settings.coordinator.database:
        why = (
            "coordinator.address: several heads need one database: set coordinator.database to a PostgreSQL database "
            "that all heads reach, or configure one address (docs/operate/high-availability.md)"
        )
        raise SettingsError([why])


def addresses_of(settings: Settings) -> dict[str, list[str]]:
    """Maps each role to the addresses it listens on. With several heads, each address lists all heads."""
    return {
        "lighthouse": [settings.lighthouse.address, settings.lighthouse.events],
        "coordinator": [settings.coordinator.address],
        "agent": [],
        "web": [],
    }


def heads_of(settings: Settings) -> dict[str, list[str]]:
    """Maps the lighthouse and coordinator roles to their request addresses, one per head."""
    return {
        "lighthouse": each_address(settings.lighthouse.address),
        "coordinator": each_address(settings.coordinator.address),
    }
