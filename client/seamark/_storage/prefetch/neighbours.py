"""Offers a host's snapshots and parcels to the other hosts, and reads theirs, before the script has a process group.

Each host adds an `Offer` to the job's TCPStore, which anyone may read and write. So both ends of a connection prove the
job's secret before anything else is sent. The proofs cover the addresses of the connection, so a relay gets nothing.
Behind NAT they fail too, and the state comes through the ranks' process group at the restore.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping

import msgspec

from seamark._base.environment import STORE
from seamark._base.job_settings import JOB_SECRET, MIRROR_INTERFACE
from seamark._base.proofs import check_connection
from seamark._objects.bucket import receive, send
from seamark._protocol.interfaces import interface_addresses
from seamark._storage.memory.description import Description, decode
from seamark._storage.memory.retention import StoredSnapshot, Version, restorable
from seamark._storage.prefetch.order import PrefetchOrder
from seamark._torch.light_store import LightStore
from seamark._worker.host.host_memory import SNAPSHOT, Area, HostMemory

OF_FIRST_TRAINING = re.compile(rf"(L\d+:)?0/{SNAPSHOT}.*")
"""Matches the staging buffers of a script's first training loop, whose state is the first to be restored."""
PARCEL = "parcel "
"""An area with this name prefix has, as its header, the script's files that belong to a snapshot."""
PATIENCE = 10.0
"""Seconds to wait for the offers of the other hosts, and for a peer's proof."""
PATIENCE_FOR_PARCELS = 60.0
"""Seconds for which a new host waits for those offers before its script starts. Giving up costs training."""
LOOK_EVERY = 0.1

SnapshotName = tuple[Version, int]
"""A snapshot's version and rank."""
Snapshots = Mapping[SnapshotName, tuple[Description, Area]]
Parcels = Mapping[str, Area]


class Offer(msgspec.Struct):
    """The snapshots and the parcels that a host has, and the address at which it serves them."""

    host: int
    address: tuple[str, int]
    snapshots: list[SnapshotName]
    parcels: list[str] = []


def snapshots_in(memory: HostMemory) -> Snapshots:
    """Returns the snapshots of the first training loop that this host has, both its own and its copies."""
    areas = (area for name, area in memory.areas().items() if OF_FIRST_TRAINING.fullmatch(name))
    described = ((decode(area.read_header()), area) for area in areas)
    return {(found.version, found.rank): (found, area) for found, area in described if found}


def exchange_offers(order: PrefetchOrder, snapshots: Snapshots, parcels: Parcels | None = None) -> list[Offer]:
    """Starts to serve both in the background, and returns the offers of all hosts that make one in time."""
    with _job_store() as store:
        address = serve(_own_address() or store.own_address, snapshots, parcels) if snapshots or parcels else ("", 0)
        offer = Offer(order.host, address, list(snapshots), list(parcels or ()))
        return _offers_after(msgspec.json.encode(offer) + b"\n", store, order, PATIENCE)


def fetch_parcels(order: PrefetchOrder, is_wanted: Callable[[str], bool]) -> list[bytes]:
    """Returns the parcels with wanted names from the other hosts, as far as these can be reached."""
    offers = []
    with contextlib.suppress(OSError, msgspec.DecodeError), _job_store() as store:
        offers = _offers_after(b"", store, order, PATIENCE_FOR_PARCELS)
    found = []
    for offer in (each for each in offers if each.host != order.host):
        for name in filter(is_wanted, offer.parcels):
            with contextlib.suppress(OSError), socket.create_connection(offer.address, PATIENCE) as connection:
                _check_peer(connection, is_server=False)
                connection.settimeout(PATIENCE)
                send(connection, name)
                found.append(bytes(receive(connection)[1]))
    return found


def _job_store() -> contextlib.closing[LightStore]:
    host, _, port = os.environ[STORE].rpartition(":")
    return contextlib.closing(LightStore(host, int(port)))


def _offers_after(own: bytes, store: LightStore, order: PrefetchOrder, patience: float) -> list[Offer]:
    """Adds ``own`` to the offers, and waits for those of the other hosts."""
    key = f"seamark/prefetch/{order.start}"
    store.append(key, own)
    end = time.monotonic() + patience
    while True:
        offers = {offer.host: offer for offer in msgspec.json.Decoder(Offer).decode_lines(store.get(key))}
        if len(offers.keys() | {order.host}) >= order.hosts or time.monotonic() > end:
            return list(offers.values())
        time.sleep(LOOK_EVERY)


def _own_address() -> str:
    """Returns the address of the interface that copies to other hosts use; empty if none is named."""
    interface = MIRROR_INTERFACE.read() or os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    return next(iter(interface_addresses().get(interface, ())), "")


def newest_version(offers: Collection[Offer]) -> Version | None:
    """Returns the newest version of which the hosts have each rank's snapshot."""
    stored = (StoredSnapshot(*name, str(offer.host)) for offer in offers for name in offer.snapshots)
    return next(iter(restorable(stored)), None)


class NeighbourSource:
    """A snapshot in the memory of the host that serves at ``address``."""

    def __init__(self, address: tuple[str, int], version: Version, rank: int) -> None:
        self._address = address
        self._name = version, rank
        self.rank = rank
        self.ranks = version.ranks

    def describe(self) -> Description | None:
        with contextlib.suppress(OSError):
            return self._opened[1]
        return None

    def read(self, offset: int, into: memoryview) -> None:
        connection, _ = self._opened
        send(connection, (offset, len(into)))
        receive(connection, into)

    @functools.cached_property
    def _opened(self) -> tuple[socket.socket, Description | None]:
        with contextlib.ExitStack() as on_error:
            connection = on_error.enter_context(socket.create_connection(self._address, PATIENCE))
            _check_peer(connection, is_server=False)
            send(connection, self._name)
            _, header = receive(connection)
            on_error.pop_all()
        return connection, decode(bytes(header))


def serve(host: str, snapshots: Snapshots, parcels: Parcels | None = None) -> tuple[str, int]:
    """Serves snapshots and parcels on a free port of the address ``host`` until this process exits. Returns both."""
    listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)

    def accept_all() -> None:
        with contextlib.suppress(OSError), listener:
            while True:
                connection, _ = listener.accept()
                threading.Thread(target=_answer, args=(connection, snapshots, parcels or {}), daemon=True).start()

    threading.Thread(target=accept_all, daemon=True).start()
    return host, listener.getsockname()[1]


def _answer(connection: socket.socket, snapshots: Snapshots, parcels: Parcels) -> None:
    """Sends the parcel that a peer names. Of a snapshot, it sends the description, and then each range asked for."""
    with contextlib.suppress(OSError, KeyError), connection:
        _check_peer(connection, is_server=True)
        name = msgspec.json.decode(receive(connection)[0], type=SnapshotName | str)
        if isinstance(name, str):
            send(connection, None, [parcels[name].read_header()])
            return
        description, area = snapshots[name]
        send(connection, None, [description.encode()])
        data = memoryview(area.map(description.size or 1))
        while True:
            offset, size = msgspec.json.decode(receive(connection)[0], type=tuple[int, int])
            send(connection, None, [data[offset : offset + size]])


def _check_peer(connection: socket.socket, *, is_server: bool) -> None:
    """Raises an OSError unless the peer has the job's secret, and sees the same two addresses."""
    secret = os.fsencode(os.environ.get(JOB_SECRET.name, ""))
    if not secret:
        raise PermissionError("the job has no secret")
    connection.settimeout(PATIENCE)
    if check_connection(connection, secret, functools.partial(_swap, connection), is_server=is_server):
        raise PermissionError("the connection is relayed")
    connection.settimeout(None)


def _swap(connection: socket.socket, message: bytes) -> bytes:
    connection.sendall(message)
    received = b""
    while len(received) < len(message) and (more := connection.recv(len(message) - len(received))):
        received += more
    return received
