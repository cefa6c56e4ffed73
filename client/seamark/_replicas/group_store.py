"""A replica group's TCPStore, through which its ranks find their manager, and helpers to locate the lighthouse."""

from __future__ import annotations

import logging
import os
from datetime import timedelta

import torch.distributed as dist

from seamark._base.environment import ADDRESS, LIGHTHOUSE_ADDRESS, STORE_OFFSET
from seamark._protocol.interfaces import (
    address_of,
    each_address,
    host_of,
    is_loopback,
    look_up,
    source_towards,
    wait_for_name,
)
from seamark._protocol.own_cluster import Lighthouse, find_lighthouse
from seamark._torch.resolver import no_name_server
from seamark._torch.store_client import StoreConnection

log = logging.getLogger(__name__)

MANAGER_KEY = "seamark/manager"
"""The manager's address and the replica group's name, separated by a blank."""
FIND_TIMEOUT = 2.0
"""Seconds that the store has to answer ``GroupStore.find_manager``; the caller asks again later."""


class GroupStore:
    """A client of the replica group's TCPStore, at MASTER_ADDR and MASTER_PORT if ``addr`` and ``port`` are None.

    A group of one rank without a store starts one on ``host``. Raises a ValueError if several ranks have none.
    """

    def __init__(self, addr: str | None, port: int | None, host: str, *, world_size: int, timeout: float) -> None:
        addr = addr or os.environ.get("MASTER_ADDR")
        if port is None:
            port = int(os.environ.get("MASTER_PORT") or 0)
            # An agent's store listens beside MASTER_PORT, which stays free for the script.
            port += STORE_OFFSET if port and ADDRESS in os.environ else 0
        starts = not (addr and port)
        if starts and world_size > 1:
            raise ValueError(
                "a replica group of several ranks needs their TCPStore: give store_addr and store_port, or set "
                "MASTER_ADDR and MASTER_PORT"
            )
        self._host = host if starts else str(addr)
        with no_name_server():
            self._client = dist.TCPStore(
                self._host,
                0 if starts else port,
                is_master=starts,
                timeout=timedelta(seconds=timeout),
                wait_for_workers=False,
            )
        self._port = self._client.port if starts else port
        self.address = f"{self._host}:{self._port}"

    def announce_manager(self, address: str, replica_id: str) -> None:
        """Tell the other ranks where the manager listens."""
        self._client.set(MANAGER_KEY, f"{address} {replica_id}")

    def wait_for_manager(self) -> tuple[str, str]:
        """The manager's address and the replica group's name."""
        address, replica_id = self._client.get(MANAGER_KEY).decode().split(" ", 1)
        return address, replica_id

    def find_manager(self) -> tuple[str, str] | None:
        """Returns the current manager's address and the replica group's name, or None if the store does not respond.

        If the first manager has been replaced, this finds its replacement.
        """
        found: list[str] = []
        try:
            # On a connection of its own: torch would wait forever for a store whose host has disappeared.
            StoreConnection(
                self._host, self._port, FIND_TIMEOUT, lambda store: found.append(store.get(MANAGER_KEY).decode())
            ).client()
        except RuntimeError as error:
            log.debug("the store at %s does not say where the manager is: %s", self.address, error)
            return None
        address, replica_id = found[0].split(" ", 1)
        return address, replica_id


def lighthouse_of(given: str | None) -> Lighthouse:
    """A manager's lighthouse: the given one, else the one in the environment, else that of the user's cluster."""
    named = given or os.environ.get(LIGHTHOUSE_ADDRESS, "")
    found = find_lighthouse(lighthouse_address(named) if named else "")
    if not found.address:
        raise ValueError(f"no lighthouse: give lighthouse_addr, or set {LIGHTHOUSE_ADDRESS}=tcp://HOST:PORT")
    return found


def lighthouse_address(address: str) -> str:
    """The lighthouse's address as ZeroMQ takes it; ``HOST:PORT`` and ``http://HOST:PORT`` are accepted, too."""
    if address.startswith("ipc://"):
        return address
    return ",".join(map(_for_zeromq, address.split(",")))


def _for_zeromq(address: str) -> str:
    address = address.strip()
    return address if address.startswith("tcp://") else "tcp://" + address.removeprefix("http://").rstrip("/")


def own_address_towards(lighthouse: str) -> str:
    """This host's address on the route to the lighthouse. No packet is sent."""
    heads = [host_of(address) for address in each_address(lighthouse)]
    if not heads[0]:
        return "127.0.0.1"
    known = [there for there in heads if look_up(there)] or [there for there in heads[:1] if wait_for_name(there)]
    if not known:
        raise OSError(f"this host can't resolve the name of the lighthouse's host, {heads[0]}")
    sources = [source for there in known if (source := source_towards(address_of(there))) is not None]
    if not sources:
        raise OSError(f"this host has no route to the lighthouse at {lighthouse}")
    # On a head, the way to its own address may be the loopback interface.
    return min(sources, key=is_loopback)
