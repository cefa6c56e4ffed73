"""Stores the run record in a bucket or on a mount that does not support appending.

Each host rewrites its whole event list as ``record-ID-SIZE.jsonl``, and readers use each host's longest file. A job
caches what it has read in memory, so that a restart does not depend on the bucket.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Callable

import msgspec

from seamark._auto.record.names import checksum
from seamark._objects.locations import any_store
from seamark._objects.store import ObjectStore
from seamark._worker.host import launched
from seamark._worker.host.host_memory import Area

NAME = re.compile(r"record-(\w+)-(\d+)\.jsonl")
LONGEST_WAIT = 10.0
"""How many seconds the script waits for an upload. After that, the upload continues in the background."""


def has_peers() -> bool:
    """Whether the job has other hosts."""
    return os.environ.get("GROUP_WORLD_SIZE", os.environ.get("NNODES", "1")) != "1"


def read(place: str) -> dict[str, bytes]:
    """Returns each host's event list, keyed by the file name that it would have in a local directory.

    Raises OSError if the store fails and nothing is cached.
    """
    area = _copy_of(place)
    with area.locked() if area else contextlib.nullcontext():
        header = area.read_header() if area else b""
        files = msgspec.msgpack.decode(header, type=dict[str, bytes]) if header else {}
        if not header or has_peers():
            with contextlib.suppress(OSError) if header else contextlib.nullcontext():
                _download(any_store(place, 0 if header else None), files)
                if area:
                    area.write_header(msgspec.msgpack.encode(files))
    return files


def forget(place: str) -> None:
    """Drops the cached copy of a run record. Call it after the record is deleted."""
    if area := _copy_of(place):
        area.free()


def _download(store: ObjectStore, files: dict[str, bytes], tries: int = 5) -> None:
    found = [*filter(None, map(NAME.fullmatch, store.listing().objects))]
    try:
        for each in sorted(found, key=lambda each: -int(each[2])):
            if len(files.get(name := f"record-{each[1]}.jsonl", b"")) < int(each[2]):
                files[name] = max(store.get(each[0]), files.get(name, b""), key=len)
    except FileNotFoundError:
        # A running job has just replaced it.
        if not tries:
            raise
        _download(store, files, tries - 1)


def _copy_of(place: str) -> Area | None:
    memory = launched.job_memory()
    return memory.area(f"stored record {checksum(place)}") if memory else None


class RecordUploader:
    """Uploads a host's event list in the background. Events added during an upload are batched into the next."""

    def __init__(self, store: ObjectStore, host: str, read_list: Callable[[], bytes]) -> None:
        self._store, self._host, self._read_list, self._size = store, host, read_list, 0
        self._lock, self._is_busy = threading.Lock(), False
        self._thread: threading.Thread | None = None

    def flush(self, *, waits: bool) -> None:
        """Starts an upload. If the upload thread is already running, it picks up the new events."""
        with self._lock:
            was_busy, self._is_busy = self._is_busy, True
        if not was_busy:
            try:
                (thread := threading.Thread(target=self._upload, name="seamark-record", daemon=True)).start()
                self._thread = thread
            except RuntimeError:  # Python is exiting
                self._upload()
        if waits:
            self.wait()

    def wait(self) -> None:
        """Waits for the current upload, for at most `LONGEST_WAIT` seconds."""
        if self._thread:
            self._thread.join(LONGEST_WAIT)

    def _upload(self) -> None:
        store, tried = self._store, self._size
        while True:
            with self._lock:
                self._is_busy = len(data := self._read_list()) > tried
                if not self._is_busy:
                    return
            tried = len(data)
            # The saves report a bucket that fails, and the next event tries again.
            with contextlib.suppress(OSError):
                store.put(f"record-{self._host}-{tried}.jsonl", data)
                self._size, found = tried, filter(None, map(NAME.fullmatch, store.listing().objects))
                if not store.has_write_back_cache:
                    store.delete([each[0] for each in found if each[1] == self._host and int(each[2]) < tried])
