"""Which users can run programs through a cluster, according to its settings alone."""

from __future__ import annotations

from typing import Literal, NamedTuple

from seamark._base.hostnames import is_loopback
from seamark._protocol.interfaces import each_address, host_of
from seamarkd.config.settings import Settings

type Reach = Literal["user", "group", "keys", "host", "network"]
"""Who can access a cluster.

In order: only its owner; the members of a group, each as themselves; the holders of its keys; every user of this host;
everyone on the network.
"""
ADVICE = (
    "set security.keys (seamark keys init), or remove lighthouse.address, lighthouse.events and coordinator.address "
    "from the configuration; then run seamark down and seamark up"
)


class Access(NamedTuple):
    """Who can connect to a cluster's daemons, and a sentence that says what they can do."""

    reach: Reach
    sentence: str


def suite_access(settings: Settings, user: str) -> Access:
    """Returns who can access a cluster with these settings. ``user`` is the name of the cluster's owner."""
    if settings.security.group:
        members = f"{user} and the members of group {settings.security.group} can run programs, each as themselves"
        # The suite's daemons control the members' agents. root has that power anyway.
        trusted = "" if user == "root" else f"; {user} can also run programs as each member with an agent there"
        return Access("group", members + trusted)
    addresses = (settings.lighthouse.address, settings.lighthouse.events, settings.coordinator.address)
    tcp = [head for address in addresses if address.startswith("tcp://") for head in each_address(address)]
    if not tcp:
        return Access("user", f"only {user} can run programs, as {user}: the cluster's sockets are private")
    # The lighthouse starts no programs.
    controls = settings.coordinator.address.startswith("tcp://")
    power = f"can run programs as {user}" if controls else "can disturb the cluster's jobs"
    if settings.keys_directory is not None:
        return Access("keys", f"everyone with an operator's key or the daemons' key {power}")
    where = f"{', '.join(tcp)} without keys"
    if all(is_loopback(host_of(address)) for address in tcp):
        return Access("host", f"every user of this host {power} ({where})")
    return Access("network", f"everyone on the network {power} ({where})")
