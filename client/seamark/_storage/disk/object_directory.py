"""Stores checkpoint parts in a bucket or a mounted bucket.

``seamark checkpoints list`` uses this module, so only the functions that need torch import it.

A part's header is the skeleton of its state (``_state/encoding.py``). Its data holds the tensors in order, each aligned
to `ALIGNMENT`. A part can therefore be uploaded directly from a snapshot, and tensors can be read individually.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from seamark._base.exceptions import RestartAbort
from seamark._checkpoint_files.job_lock import WrongDirectory
from seamark._checkpoint_files.marks import CheckpointError
from seamark._checkpoint_files.saving import SaveGuard, note_saved, writing
from seamark._objects import chunks, saves
from seamark._objects.archive import CHUNKS, FEW_PARTS, JOBS, Archive, TakenOver
from seamark._objects.chunks import ChunkedFile, DamagedObject, Piece
from seamark._objects.locations import OF_FILES, check_access, store_at
from seamark._objects.saves import Upload
from seamark._objects.store import ObjectStore, abort_after
from seamark._state.schema import Metadata, PackedState, Shard, metadata
from seamark._state.skeletons import HealingError, read_skeleton
from seamark._storage.disk.directory import KEPT, Directory
from seamark._storage.disk.state_directory import SavedFile, StateDirectory, name_of_part
from seamark._storage.disk.summaries import summary_of
from seamark._storage.memory.description import Description, decode
from seamark._worker.connection.notices import abort_job, print_line, tell_user

if TYPE_CHECKING:
    import torch

ALIGNMENT = 64
LINE_EVERY = 10.0


def open_directory(location: str, kept: int = KEPT) -> StateDirectory:
    """Opens a run's checkpoint directory, given a path or a URL."""
    return ObjectDirectory(store, kept) if (store := store_at(location)) else Directory(location, kept)


class StoredSnapshotFile:
    """A rank's file in snapshot format. Only the tensors that are read are downloaded."""

    def __init__(self, archive: Archive, upload: Upload, head: bytes = b"") -> None:
        self.name = str(upload)
        self.description: Description | None = None
        try:
            self.file = _with_progress(archive.open(upload, head), upload, archive.store)
            self.description = decode(self.file.header())
        except DamagedObject as error:
            tell_user(f"{error}, and is not used")

    def for_reading(self) -> memoryview:
        """Returns the data of the snapshot file. Only the ranges that `file` has fetched are valid."""
        return self.file.data


class ObjectDirectory(StateDirectory):
    """A checkpoint directory in object storage. A checkpoint becomes visible once all its parts have manifests."""

    has_manifests = True

    def __init__(self, store: ObjectStore, kept: int = KEPT) -> None:
        super().__init__(store, kept)
        self.path, self._archive, streaming = store.location, Archive(store), self.streaming
        self._listed: dict[Upload, float] | None = None
        self._shared: dict[Upload, ChunkedFile] = {}
        self._untidy: Upload | None = None
        """The latest file that this rank has published, if its checkpoint has too many parts to tidy up by itself."""
        store.is_cancelled = lambda: streaming.is_cancelled

    def lock(self, job: str, *, is_checked: bool, is_new: bool = False) -> None:
        JOBS[self.store.location] = job
        if not is_new:
            return
        try:
            with writing():
                found = self.store.listing()
                if any(map(OF_FILES.fullmatch, (*found.objects, *found.folders))):
                    raise OSError(
                        f"{self.path} has checkpoints in the format for file systems, not for buckets: "
                        "copy them to a disk to resume from them"
                    )
                check_access(self.store)
                self._archive.take_over()
        except OSError as error:
            raise abort_after(error, str(error), WrongDirectory) from None
        if self.store.has_write_back_cache:
            tell_user(
                f"{self.path} is a FUSE mount with a write-back cache, so a checkpoint may not be uploaded yet when "
                "this machine is lost. Seamark deletes no old checkpoint there, and reports none as saved. Give the "
                "bucket's URL instead, such as s3://BUCKET/FOLDER"
            )

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._archive.check_owner()
            self.store.delete_folder()

    def look_again(self) -> None:
        self._listed = None

    def look_together(self) -> None:
        from seamark._storage.inbox import read_once

        def listing(_: str) -> bytes:
            return msgspec.msgpack.encode(list(self._published().items()))

        self.look_again()
        if found := read_once(["listing"], listing).get("listing"):
            self._listed = dict(msgspec.msgpack.decode(found, type=list[tuple[Upload, float]]))

    def parts(self) -> list[Shard]:
        return sorted({(), *(part for part, _ in self._complete())})

    def steps(self, part: Shard) -> set[int]:
        return {step for found, step in self._complete() if found == part}

    def snapshot_steps(self) -> set[int]:
        return {each.step for each in self._published() if each.kind == "snapshot"} | self.divided_steps()

    def divided_steps(self) -> set[int]:
        complete = filter(saves.has_all_parts, saves.grouped(self._published()))
        return {save[0].step for save in complete if save[0].kind == "step" and save[0].is_of_rank}

    def snapshots(self, step: int) -> list[StoredSnapshotFile]:
        return [StoredSnapshotFile(self._archive, each) for each in self._files_of_ranks(step).values()]

    def snapshots_together(self, step: int) -> list[StoredSnapshotFile]:
        from seamark._storage.inbox import read_once

        files = self._files_of_ranks(step)

        def head_of(name: str) -> bytes:
            # Each rank then meets the damage itself, and reports it.
            with contextlib.suppress(DamagedObject):
                return self._archive.open(files[name]).head()
            return b""

        heads = read_once(files, head_of)
        return [StoredSnapshotFile(self._archive, each, heads.get(name, b"")) for name, each in files.items()]

    def _files_of_ranks(self, step: int) -> dict[str, Upload]:
        return {str(each): each for each in self._published() if each.step == step and each.is_of_rank}

    def complete_steps(self) -> set[int]:
        return {save[0].step for save in saves.grouped(self._published()) if saves.has_all_parts(save)}

    def files(self) -> Iterator[SavedFile]:
        for each, at in self._published().items():
            size = 0
            with contextlib.suppress(DamagedObject):
                size = self._archive.open(each).size
            yield SavedFile(each.step, each.is_of_rank, each.kind == "snapshot", size, at)

    def seconds_for(self, size: int) -> float:
        probe, began = self._archive.new_upload("step", 0, "probe", "whole", 1), time.monotonic()
        chunks.upload(self.store, f"{CHUNKS}/{probe}", b"", [os.urandom(1 << 20)] * (size >> 20))
        seconds = time.monotonic() - began
        self._archive.delete([probe])
        return seconds

    def verify(self, part: Shard, step: int) -> None:
        """Raises a CheckpointError if a part has no manifest. Chunk checksums are only verified on read."""
        self.look_again()
        if not self._uploads_of(part, step):
            raise CheckpointError(f"{self.path} has no manifest of step {step}")

    def share_download(self, step: int) -> None:
        from seamark._storage.inbox import HostInbox

        self._shared = {}
        if upload := self._complete().get(((), step)):
            with contextlib.suppress(DamagedObject):
                self._shared[upload] = self._archive.open(upload)
        sizes = {str(upload): file.size for upload, file in self._shared.items()}
        inbox = HostInbox(sizes, sum(sizes.values()))
        for upload, file in self._shared.items():
            file.share(inbox.region(str(upload)))

    def read(self, part: Shard, step: int) -> Any:
        state, file = self.map(part, step)
        if file:
            with _refusing_damage(), writing():
                file.fetch(0, file.size)
        return state

    def map(self, part: Shard, step: int) -> tuple[Any, ChunkedFile | None]:
        import torch

        from seamark._state.encoding import unpack

        if (upload := self._upload_to_read(part, step)) is None:
            return None, None
        offset = 0

        def place(tensor: torch.Tensor) -> None:
            nonlocal offset
            if size := tensor.nbytes:
                data = torch.frombuffer(file.data, dtype=torch.uint8, count=size, offset=offset)
                tensor.set_(data.view(tensor.dtype).view(tensor.shape))
                offset += size + -size % ALIGNMENT

        with _refusing_damage():
            file = self._shared.pop(upload) if upload in self._shared else self._archive.open(upload)
            _with_progress(file, upload, self.store)
            return unpack(file.header(), place), file

    def read_metadata(self, part: Shard, step: int) -> Metadata | None:
        if (upload := self._upload_to_read(part, step)) is None:
            return None
        with contextlib.suppress(CheckpointError), _refusing_damage():
            state = read_skeleton(self._archive.open(upload).header())
            return summary_of(state) if state else None
        return None

    def _upload_to_read(self, part: Shard, step: int) -> Upload | None:
        own = self._uploads_of(part, step)
        return self._complete().get((part, step)) or max(own, key=lambda each: each.id, default=None)

    def write(
        self, part: Shard, step: int, state: PackedState, guard: SaveGuard | None, complete: int | None = None
    ) -> None:
        from seamark._state.encoding import pack

        own, (skeleton, tensors) = metadata(state), pack(state)
        name, parts = name_of_part(part) or "whole", len(set(own.get("parts", [()])))
        self._publish((step, own.get("attempt") or "", name, parts), skeleton, _bytes_of(tensors), guard)

    def write_share(self, description: Description, pieces: Iterable[Piece], guard: SaveGuard | None) -> None:
        step, attempt, ranks = description.version
        self._publish((step, attempt, f"rank-{description.rank}-share", ranks), description.encode(), pieces, guard)

    def _publish(
        self, name: tuple[int, str, str, int], header: bytes, pieces: Iterable[Piece], guard: SaveGuard | None
    ) -> None:
        """Uploads one file, whose ``name`` has the step, the attempt, the part and the number of parts."""
        step = name[0]
        check = functools.partial(guard.check, f"step {step} is not published in {self.path}") if guard else bool
        try:
            upload = self._archive.new_upload("step", *name)
            self._archive.publish(upload, header, pieces, self.kept, check)
            self._untidy = upload if upload.parts > FEW_PARTS else None
        except TakenOver as error:
            reason = f"{error}, so this job stops. To run both, give each its own checkpoint directory"
            abort_job(RestartAbort(reason))
            raise
        finally:
            self.look_again()
        note_saved(step)

    def drop_superseded(self) -> None:
        upload, self._untidy = self._untidy, None
        if upload:
            self._archive.tidy(upload, self.kept)

    def drop_after(self, step: int) -> None:
        self._archive.check_owner()
        self._archive.delete([each for each in self._archive.published() if each.step > step])
        self.look_again()

    def _uploads_of(self, part: Shard, step: int) -> list[Upload]:
        plain = (each for each in self._published() if not each.is_of_rank)
        return [each for each in plain if (_part_of(each), each.step) == (part, step)]

    def _published(self) -> dict[Upload, float]:
        if (listed := self._listed) is None:
            with writing():
                listed = self._listed = self._archive.published()
        return listed

    def _complete(self) -> dict[tuple[Shard, int], Upload]:
        """The files of the newest complete checkpoint of each step."""
        found = filter(saves.has_all_parts, reversed(saves.grouped(self._published())))
        newest = {save[0].step: save for save in found if not save[0].is_of_rank}
        return {(_part_of(each), step): each for step, save in newest.items() for each in reversed(save)}


def _part_of(upload: Upload) -> Shard:
    return tuple(map(int, filter(str.isdecimal, upload.part.split("-"))))


def _bytes_of(tensors: Collection[torch.Tensor]) -> Iterator[Piece]:
    from seamark._state.encoding import memory_of

    for tensor in tensors:
        yield from (memory_of(tensor), bytes(-tensor.nbytes % ALIGNMENT))


@contextlib.contextmanager
def _refusing_damage() -> Iterator[None]:
    try:
        yield
    except (DamagedObject, HealingError, ValueError) as error:
        raise CheckpointError(f"{error}, so that checkpoint is not used") from None


def _with_progress(file: ChunkedFile, upload: Upload, store: ObjectStore) -> ChunkedFile:
    done, size, printed_at = 0, file.size, time.monotonic()

    def count(more: int) -> None:
        from seamark._torch.group import own_rank

        nonlocal done, printed_at
        done += more
        if time.monotonic() - printed_at > LINE_EVERY and own_rank() == 0:
            printed_at = time.monotonic()
            print_line(f"reading step {upload.step} from {store.location}: {done / 1e6:,.0f} of {size / 1e6:,.0f} MB")

    file.on_progress = count
    return file
