"""*Parcels*, in which a host's outputs travel with each copy of its snapshot to the next host's memory.

A parcel is a list of outputs, with those of its chunks that the run's directory lacks. The host that replaces a lost
one restores it like a stored list, through a `ParcelShelf`. If the job ends instead, the parcel is stored with the
emergency checkpoint.
"""

from __future__ import annotations

import contextlib
import itertools
import zlib
from collections.abc import Callable, Iterable, Sequence

import msgspec

from seamark._auto.record.events import Event
from seamark._auto.sync.lists import DATA, IN_FLIGHT, IN_PARCEL, ListName, Moment, OutputList, Shelf, decoded
from seamark._auto.sync.order import OutputOrder
from seamark._engine.prefetching import PARCEL
from seamark._objects.store import Listing, ObjectStore
from seamark._worker.host.host_memory import Area, HostMemory

ARRIVED = "arrived parcel "


class Parcel(msgspec.Struct, array_like=True):
    """The outputs that the host with the index ``host`` had right after a snapshot. The format is never stored.

    Attributes:
        name, outputs: the name of the list, and the list as compressed JSON. Without the latter, the parcel only
            says which step the copy has. A host that was stopped there may have stored its list.
        chunks: the contents that are not stored, by their checksums.
        last_event: the rank and the time of the host's last event about a file. A resume needs the record up to it.
    """

    host: int
    name: ListName
    outputs: bytes = b""
    chunks: dict[str, bytes] = {}
    last_event: tuple[int, float] | None = None

    def listed(self) -> OutputList:
        """Returns the list."""
        return decoded(zlib.decompress(self.outputs), OutputList)

    def store(self, directory: str, moment: Moment) -> None:
        """Stores the outputs with the checkpoint of ``moment``, in place of a host that is lost.

        That host may only be slow, or may have a successor. A list of theirs takes precedence.
        """
        shelf = Shelf(directory, self.host)
        for batch in itertools.batched(self.chunks.keys() - shelf.chunks(), IN_FLIGHT):
            for wait in [shelf.store.begin_put(f"{DATA}/{digest}", [self.chunks[digest]]) for digest in batch]:
                wait()
        names = shelf.names()
        last = max(names, default=ListName(0, 0, 0, 0))
        if last.moment < moment and all(name.moment != moment for name in names):
            shelf.write(ListName(last.serial + 1, self.name.hosts, *moment), self.listed())

    def encode(self) -> bytes:
        """Serializes the parcel."""
        return msgspec.msgpack.encode(self)


def name_for(order: OutputOrder, step: int) -> ListName:
    """Returns the name of the list in a host's parcel for the snapshot of ``step``."""
    return ListName(IN_PARCEL, order.hosts, len(order.states) - 1, step)


def newest_parcels(encoded: Iterable[bytes]) -> dict[int, Parcel]:
    """Decodes parcels, and returns the newest one of each host."""
    found = []
    for data in encoded:
        with contextlib.suppress(msgspec.DecodeError):
            found.append(msgspec.msgpack.decode(data, type=Parcel))
    return {parcel.host: parcel for parcel in sorted(found, key=lambda parcel: parcel.name.moment)}


def with_whole_record(parcels: Iterable[Parcel], events: Iterable[Event]) -> list[Parcel]:
    """Returns the parcels of whose files the run's ``events`` know. A lost host may not have stored its last ones."""
    known = {None, *((event.rank, event.at) for event in events)}
    return [parcel for parcel in parcels if parcel.last_event in known]


class KeptParcels:
    """The parcels in a host's memory, of the run that the set of ranks ``number`` trains.

    The host *offers* its own last parcel and those that it has got with copies. The *arrived* ones are those from which
    it has restored files. They stay until a checkpoint has stored their contents.
    """

    def __init__(self, memory: HostMemory, number: int) -> None:
        self._memory = memory
        self._offered = f"{PARCEL}{number} "
        self._arrived = f"{ARRIVED}{number} "

    def host_of(self, name: str) -> int | None:
        """Returns whose parcel an area with this name has, or None if it is no area of this run's offers."""
        host = name.removeprefix(self._offered)
        return int(host) if host != name and host.isdecimal() else None

    def offered(self) -> dict[str, bytes]:
        """Returns the encoded parcels that this host offers, by the names of their areas."""
        return {name: area.read_header() for name, area in self._memory.areas(self._offered).items()}

    def offer_of(self, host: int) -> bytes:
        """Returns the encoded parcel of ``host``; empty if this host offers none."""
        return self._area_of(host).read_header()

    def offer(self, host: int, encoded: bytes) -> None:
        """Replaces the parcel of ``host``. If the memory is full, none is left."""
        area = self._area_of(host)
        try:
            area.write_header(encoded)
        except OSError:
            area.free()

    def go_on_from(self, moment: Moment, hosts: int) -> None:
        """Withdraws the parcels that don't fit a run which continues from ``moment``, and may take another course."""
        for host, parcel in newest_parcels(self.offered().values()).items():
            if parcel.name.moment > moment or parcel.name.hosts != hosts:
                self._area_of(host).free()

    def arrived(self) -> dict[int, Parcel]:
        """Returns the arrived parcels by host."""
        return newest_parcels(self._memory.headers(self._arrived))

    def keep_arrived(self, parcel: Parcel) -> None:
        """Keeps a parcel from which files are restored. Raises an OSError if the memory is full."""
        self._memory.area(f"{self._arrived}{parcel.host}").write_header(parcel.encode())

    def drop_arrived(self) -> None:
        """Frees the arrived parcels."""
        for area in self._memory.areas(self._arrived).values():
            area.free()

    def _area_of(self, host: int) -> Area:
        return self._memory.area(f"{self._offered}{host}")


class ParcelShelf(Shelf):
    """A host's stored outputs in the run's ``directory``, with the list and the chunks of its parcel among them."""

    def __init__(self, directory: str, parcel: Parcel) -> None:
        super().__init__(directory, parcel.host)
        self._parcel = parcel
        self.store = _StoreWithChunks(self.store, parcel.chunks)

    def names(self) -> list[ListName]:
        return [*super().names(), self._parcel.name]

    def read(self, name: ListName) -> OutputList:
        return self._parcel.listed() if name == self._parcel.name else super().read(name)


class _StoreWithChunks(ObjectStore):
    """A shelf's store, from which further ``chunks`` can be read."""

    def __init__(self, store: ObjectStore, chunks: dict[str, bytes]) -> None:
        super().__init__(store.location, store.patience)
        self._store = store
        self._objects = {f"{DATA}/{digest}": data for digest, data in chunks.items()}

    def listing(self, folder: str = "") -> Listing:
        return self._store.listing(folder)

    def begin_put(
        self, key: str, pieces: Sequence[bytes | memoryview], *, only_new: bool = False
    ) -> Callable[[], object]:
        return self._store.begin_put(key, pieces, only_new=only_new)

    def begin_get(self, key: str, into: memoryview | None = None) -> Callable[[], bytearray | memoryview]:
        if key in self._objects:
            return lambda: memoryview(self._objects[key])
        return self._store.begin_get(key, into)

    def delete(self, keys: Sequence[str]) -> None:
        self._store.delete(keys)
