"""Packs a host's outputs into a parcel, by the rules of an upload."""

from __future__ import annotations

import zlib

from seamark._auto.record.events import Marked, RunRecord, Writing, Wrote
from seamark._auto.sync import lists
from seamark._auto.sync.ledger import Ledger
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.parcels import Parcel, name_for
from seamark._auto.sync.sending import OutputCollector
from seamark._auto.sync.survey import Survey
from seamark._base.shortening import size_in_words
from seamark._objects.store import StoreError
from seamark._worker.host.host_memory import HostMemory

LARGEST_PARCEL = 32 << 20
"""The most bytes of contents that travel with a copy."""


class ParcelPacker(OutputCollector):
    """Packs one host's outputs. It remembers the run's record, so use one object for all copies.

    A copy must not wait for an upload. So this class takes no lock, changes nothing in the ledger, and takes the last
    list's word for which chunks are stored. If one of them is gone at a resume, that takes a checkpoint instead.
    """

    def __init__(self, memory: HostMemory) -> None:
        super().__init__(memory)
        self._record: RunRecord | None = None
        self._of_host: RunRecord | None = None
        self._chunks: dict[str, bytes] = {}
        self._size = 0
        self._open: set[str] = set()
        """The files that were open at the last copy, and that are not waited for again."""

    def pack(self, order: OutputOrder, step: int) -> Parcel:
        """Returns the parcel for the snapshot of ``step``. Raises an OSError if it would lack a file."""
        ledger = Ledger(self._memory, order.number)
        name = name_for(order, step)
        self._order = order
        self._check_limit(ledger, name.moment)
        self._look(ledger)
        held = self._held
        arrived = self._arrived_chunks(ledger)
        entries = (held.absent | held.entries).values()
        self._stored = {chunk for entry in entries for chunk in entry.chunks} - held.damaged - arrived.keys()
        self._chunks = {}
        self._size = 0
        self._collect(arrived, self._open)
        self._open = {path for path, entry in held.entries.items() if entry.is_open}
        if self._missing:
            raise self._unreadable()
        outputs = self._list()
        chunks = {digest: self._chunks[digest] for digest in outputs.chunks & self._chunks.keys()}
        return Parcel(order.host, name, zlib.compress(lists.encoded(outputs), 1), chunks, self._last_event())

    def _look(self, ledger: Ledger) -> None:
        order = self._order
        while True:
            self._held = ledger.holdings(order.directory)
            offset = self._held.sightings.offset
            record = None if order.sends_for_others else self._record
            survey = Survey(order, ledger, self._held, is_final=False, record=record)
            self._record = survey.record
            # An upload that has ended meanwhile may have freed sightings that this look has needed.
            if ledger.holdings(order.directory).sightings.offset == offset:
                self._begin_with(survey)
                return

    def _put(self, digest: str, data: bytes) -> None:
        self._size += len(data)
        if self._size > LARGEST_PARCEL:
            raise StoreError(f"more than {size_in_words(LARGEST_PARCEL)} of them are not stored yet")
        self._chunks[digest] = data

    def _last_event(self) -> tuple[int, float] | None:
        order = self._order
        self._of_host = self._of_host or RunRecord(order.roots, order.program, self._memory, order.record)
        events = (each for each in reversed(self._of_host.read()) if isinstance(each, Wrote | Marked | Writing))
        return next(((each.rank, each.at) for each in events if each.program == order.program), None)
