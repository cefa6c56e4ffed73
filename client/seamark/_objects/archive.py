"""Manages one run's checkpoints in an object store, and tracks which job owns them.

A job takes ownership by creating ``owner-N`` with the next number, which only one job can do. It then lists the
manifests and writes their names to ``owner-N.JOB.json``. An earlier job's manifest is valid only if it is in that list,
so a late upload publishes nothing. A job deletes only files that are superseded according to a listing in which it is
still the owner.

A listing grows with the number of ranks. So the writers of a checkpoint with many parts list nothing: they look up the
owner by name, and leave the deletions to one call of `Archive.tidy`.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from collections.abc import Callable, Collection, Iterable

import msgspec
import xxhash

from seamark._objects import chunks, saves
from seamark._objects.chunks import ChunkedFile, Piece
from seamark._objects.saves import Upload
from seamark._objects.store import ObjectStore, StoreError

OWNER = re.compile(r"owner-(\d{6})(?:\.(\w+)\.json)?")
CHUNKS = "chunks"
FEW_PARTS = 32
"""The most parts of a checkpoint whose writers each list the store."""

JOBS: dict[str, str] = {}
"""Maps each location to the label of the job on whose behalf this process writes there."""


class TakenOver(StoreError):
    """A newer job has taken ownership of the checkpoint location."""


class Archive:
    """The manifests and chunks at one location. Any thread may call its methods."""

    def __init__(self, store: ObjectStore) -> None:
        self.store, self._inherited = store, dict[str, set[str]]()
        self._newest_owner = 0

    # --- the owner -----------------------------------------------------------------------------------------

    def take_over(self) -> None:
        """Makes the job in `JOBS` the owner, without waiting for the previous owner, whose machine may be gone."""
        number = 1 + max(_owners(self.store.listing().objects), default=0)
        while True:
            with contextlib.suppress(FileExistsError):
                self.store.put(f"owner-{number:06d}", self._own_label(), only_new=True)
                break
            number += 1
        names = sorted(map(str, self.published()))
        self.store.put(f"owner-{number:06d}.{self._token()}.json", msgspec.json.encode(names))

    def check_owner(self, names: Collection[str] | None = None) -> int:
        """Returns this job's owner number, or raises a `StoreError` if it is not the owner.

        Uses the listing ``names`` if given, and lists the store otherwise.
        """
        owners = _owners(self.store.listing().objects if names is None else names)
        if not owners:
            raise StoreError(f"{self.store.location} does not exist any more")
        if owners[number := max(owners)] != self._token():
            job = self.store.get(f"owner-{number:06d}").decode(errors="replace")
            raise TakenOver(f"the newer job {job} has taken over {self.store.location}")
        return number

    def _check_owner_for(self, parts: int) -> int:
        """Like `check_owner`, for the writer of one of so many parts."""
        if parts > FEW_PARTS:
            # Owners have consecutive numbers, and are only deleted with the whole run.
            while self._label_of(self._newest_owner + 1) is not None:
                self._newest_owner += 1
            if self._label_of(self._newest_owner) == self._own_label():
                return self._newest_owner
        return self.check_owner()

    def _label_of(self, owner: int) -> bytes | None:
        with contextlib.suppress(FileNotFoundError):
            return self.store.get(f"owner-{owner:06d}")
        return None

    def _own_label(self) -> bytes:
        return JOBS.get(self.store.location, "").encode(errors="replace")

    def _token(self) -> str:
        return xxhash.xxh3_64_hexdigest(ascii(JOBS.get(self.store.location)).encode())

    # --- reading -------------------------------------------------------------------------------------------

    def published(self, objects: dict[str, float] | None = None) -> dict[Upload, float]:
        """Returns the uploads with a valid manifest and their times, from ``objects`` or from a new listing."""
        objects = self.store.listing().objects if objects is None else objects
        number, token = max((owner for owner in _owners(objects).items() if owner[1]), default=(0, ""))
        if (key := f"owner-{number:06d}.{token}.json") not in self._inherited and number:
            try:
                self._inherited[key] = msgspec.json.decode(self.store.get(key), type=set[str])
            except msgspec.DecodeError:
                raise StoreError(f"{self.store.location}/{key} is damaged: delete it, and start again") from None
        found = _manifests(objects).items()
        return {each: at for each, at in found if each.owner >= number or str(each) in self._inherited[key]}

    def open(self, upload: Upload, head: bytes = b"") -> ChunkedFile:
        """Opens an uploaded file by reading its manifest. Raises ``DamagedObject`` if that is missing or invalid."""
        return ChunkedFile(self.store, f"{upload}.json", f"{CHUNKS}/{upload}", head)

    def begun(self) -> list[Upload]:
        """Returns the uploads that have any chunks, whether published or not."""
        return [*filter(None, map(Upload.named, self.store.listing(CHUNKS).folders))]

    # --- writing -------------------------------------------------------------------------------------------

    def new_upload(self, kind: str, step: int, attempt: str, part: str, parts: int) -> Upload:
        """Returns a unique name for a file that this job is about to upload."""
        unique = f"{time.time_ns() // 10**6:012x}{secrets.token_hex(2)}"
        return Upload(kind, step, re.sub(r"\W", "_", attempt), part, parts, self._check_owner_for(parts), unique)

    def publish(
        self, upload: Upload, header: bytes, pieces: Iterable[Piece], kept: int, check: Callable[[], object] = bool
    ) -> None:
        """Uploads a file, and then its manifest unless ``check`` raises.

        If this completes a checkpoint of few parts, superseded checkpoints are deleted.
        """
        manifest = chunks.upload(self.store, f"{CHUNKS}/{upload}", header, pieces)
        check()
        self._check_owner_for(upload.parts)
        self.store.put(f"{upload}.json", manifest)
        if upload.parts > FEW_PARTS:
            self._check_owner_for(upload.parts)
        else:
            self.tidy(upload, kept)

    def tidy(self, upload: Upload, kept: int) -> None:
        """Deletes the checkpoints that the one with ``upload`` supersedes, if that is complete."""
        self.check_owner(objects := self.store.listing().objects)
        # Such a cache deletes at once, while the newer save may still wait in it. The next save retries a failure.
        with contextlib.suppress(OSError):
            if not self.store.has_write_back_cache:
                begun = {each for each in (*_manifests(objects), *self.begun()) if each.owner <= upload.owner}
                self.delete(saves.superseded(self.published(objects), begun, upload, kept, saves.pinned_steps(objects)))

    def delete(self, uploads: Collection[Upload]) -> None:
        """Deletes the manifests of these files, and then their chunks."""
        self.store.delete([f"{each}.json" for each in uploads])
        for each in uploads:
            self.store.delete_folder(f"{CHUNKS}/{each}")


def _owners(names: Iterable[str]) -> dict[int, str]:
    """Maps each owner number to its job's token, which is empty while the job is still taking over."""
    return {int(found[1]): found[2] or "" for found in map(OWNER.fullmatch, sorted(names)) if found}


def _manifests(objects: dict[str, float]) -> dict[Upload, float]:
    return {found: at for name, at in objects.items() if name.endswith(".json") and (found := Upload.named(name[:-5]))}
