"""Stores checkpoint parts on a file system, in the format of `seamark.checkpoints`, with one directory per part."""

from __future__ import annotations

import contextlib
import functools
import math
import mmap
import os
import secrets
import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from seamark._checkpoint_files.files import make_directory, names_in, path_of, steps
from seamark._checkpoint_files.job_lock import lock_directory
from seamark._checkpoint_files.marks import CheckpointError
from seamark._checkpoint_files.places import place_for_saving
from seamark._checkpoint_files.reading import examine, load
from seamark._checkpoint_files.saving import SaveGuard, note_saved, remove, remove_older, save_behind
from seamark._objects.chunks import Piece
from seamark._objects.mount import Mount
from seamark._state.schema import Metadata, PackedState, Shard
from seamark._storage.disk import snapshot_files
from seamark._storage.disk.snapshot_files import EMERGENCY, KINDS, REGULAR
from seamark._storage.disk.state_directory import SavedFile, StateDirectory, name_of_part
from seamark._storage.disk.summaries import summary_in_file
from seamark._storage.memory.description import Description
from seamark._storage.memory.retention import Version
from seamark._worker.connection.notices import tell_user

KEPT = 3
"""The minimum number of steps kept per part while it is unknown which are complete.

Failures may have interrupted two saves.
"""


def steps_to_keep(wanted: int, earlier: Collection[int], complete: int | None, *, is_divided: bool) -> int:
    """Returns how many checkpoints of a part to keep, including the one being written.

    Args:
        wanted: the user's setting.
        earlier: the part's steps before the new one.
        complete: the newest step that is known to have all its parts. It stays, because the new one may never get
            them, or may be removed to be written again.
        is_divided: whether the checkpoint has other parts.
    """
    if complete is not None and complete in earlier:
        return max(wanted, 1 + sum(step >= complete for step in earlier))
    return max(wanted, KEPT if is_divided else 2)


class SavedSnapshot:
    """One rank's file of a checkpoint, in the format of ``snapshot_files``."""

    def __init__(self, path: Path) -> None:
        self._path, self.description = path, None
        try:
            self.description = snapshot_files.description_in(path)
            if self.description is None:
                tell_user(f"{path} is cut off or damaged, and is not used")
        except OSError as error:
            tell_user(f"a file in {path.parent} can't be read, and is not used: {error.strerror}")

    def for_reading(self) -> memoryview:
        """Returns the data of the snapshot file, memory-mapped if possible.

        Unlike ``mmap``, torch keeps no file descriptor open. This matters because a job may have more files than a rank
        has descriptors.
        """
        import torch

        assert self.description is not None
        try:
            size = self.description.size
            return memoryview(torch.from_file(str(self._path), False, size, dtype=torch.uint8, device="cpu").numpy())
        except RuntimeError:
            # Some file systems can't map a file.
            return memoryview(bytearray(self._path.read_bytes()))


class Directory(StateDirectory):
    """A checkpoint directory on an ordinary file system."""

    path: Path

    def __init__(self, path: str, kept: int = KEPT) -> None:
        super().__init__(Mount(path), kept)
        self._name, self.path = path, Path(path)

    def lock(self, job: str, *, is_checked: bool, is_new: bool = False) -> None:
        lock_directory(self._name, job, is_checked=is_checked)

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

    def drop_anchors(self) -> None:
        shutil.rmtree(self.of_anchors, ignore_errors=True)

    def of(self, part: Shard) -> Path:
        """Returns the directory that holds the checkpoints of ``part``."""
        return self.path / name_of_part(part)

    def parts(self) -> list[Shard]:
        names = (found.name.split("-")[1:] for found in self.path.glob("shard-*"))
        return [(), *(tuple(map(int, numbers)) for numbers in names if all(map(str.isdecimal, numbers)))]

    def add(self, part: Shard) -> None:
        with contextlib.suppress(OSError):
            make_directory(self.of(part))

    def steps(self, part: Shard) -> set[int]:
        names = names_in(self.of(part))
        return steps(names, ".pt") & steps(names, ".done")

    def snapshot_steps(self) -> set[int]:
        return self.begun_steps().union(snapshot_files.folders_in(self.path, [EMERGENCY]).values())

    def begun_steps(self) -> set[int]:
        regular = snapshot_files.folders_in(self.path, [REGULAR]).items()
        return {step for folder, step in regular if snapshot_files.files_in(folder)}

    def divided_steps(self) -> set[int]:
        found = set()
        for folder, step in snapshot_files.folders_in(self.path, [REGULAR]).items():
            with contextlib.suppress(OSError):
                found |= {step} if snapshot_files.has_all_shares(folder) else set()
        return found

    def snapshots(self, step: int) -> list[SavedSnapshot]:
        folders = (folder for folder, saved in snapshot_files.folders_in(self.path).items() if saved == step)
        return [SavedSnapshot(path) for folder in folders for path in snapshot_files.files_in(folder)]

    def drop_snapshots(self, step: int) -> None:
        snapshot_files.remove_until(self.path, step)

    def drop_step(self, step: int) -> None:
        snapshot_files.remove_until(self.path, step, after=step - 1, kinds=KINDS)
        for part in self.parts():
            with contextlib.suppress(OSError):
                self.drop(part, step)

    def drop_unfinished(self, begins: Version, complete: int | None) -> None:
        own = snapshot_files.folder_of(self.path, begins, REGULAR)
        for folder, step in snapshot_files.folders_in(self.path, [REGULAR]).items():
            # A network file system may not show another host's files yet.
            is_spared = folder == own or step == complete or folder.is_symlink()
            with contextlib.suppress(OSError):
                if not is_spared and not snapshot_files.has_all_shares(folder):
                    snapshot_files.remove_folder(folder)

    @contextlib.contextmanager
    def probe(self) -> Iterator[Path]:
        """Creates an empty temporary file and yields its path relative to this directory."""
        path = place_for_saving(self.path) / f"probe-{secrets.token_hex(8)}"
        try:
            path.touch()
            yield path.relative_to(self.path)
        finally:
            with contextlib.suppress(OSError):
                path.unlink()

    def sees(self, probe: Path) -> bool:
        """Returns whether a `probe` file created by another host is visible on this host."""
        with contextlib.suppress(OSError):
            make_directory(self.path)
            # An own change of a directory makes NFS forget what it has cached of it.
            with self.probe():
                return (self.path / probe).exists()
        return False

    def seconds_for(self, size: int) -> float:
        # Some file systems compress zeros.
        piece = os.urandom(1 << 20)
        with self.probe() as name, open(self.path / name, "wb") as file:
            began = time.monotonic()
            file.writelines([piece] * (size >> 20))
            file.flush()
            os.fsync(file.fileno())
            return time.monotonic() - began

    def verify(self, part: Shard, step: int) -> None:
        examine(path_of(self.of(part), step))

    def read(self, part: Shard, step: int) -> Any:
        """Loads a checkpoint part, or returns None if it is missing. Raises a CheckpointError if it is corrupt.

        Its tensors are mapped from the file, so the ranks of a host share their memory. Copy what has to last: on a
        network file system they become invalid when a later save removes the file.
        """
        import torch

        path = path_of(self.of(part), step)
        if not path.exists():
            return None
        checkpoint = examine(path)
        # With a script's MAP_SHARED, a change of a tensor would damage the file.
        if torch.serialization.get_default_mmap_options() == mmap.MAP_PRIVATE:
            # Some file systems can't map a file. Any other error comes again, with an explanation.
            with contextlib.suppress(Exception):
                return torch.load(path, map_location="cpu", mmap=True, weights_only=True)
        return load(checkpoint)

    def read_metadata(self, part: Shard, step: int) -> Metadata | None:
        try:
            return summary_in_file(path_of(self.of(part), step))
        except Exception:  # zipfile and pickle have many errors for a damaged file
            return None

    def write(
        self, part: Shard, step: int, state: PackedState, guard: SaveGuard | None, complete: int | None = None
    ) -> None:
        earlier, pinned = set[int](), set[int]()
        # The save explains what is wrong with the directory.
        with contextlib.suppress(OSError):
            pinned = set(self.pinned())
            earlier = {other for other in self.steps(part) if other < step}
            if complete is not None and complete in earlier:
                # The last write may have had to keep more than is wanted.
                remove_older(self.of(part), complete, self.kept - 1, pinned)
        keep = steps_to_keep(self.kept, earlier, complete, is_divided=bool(part))
        save_behind(guard, self.of(part), step, state, keep, self.streaming, pinned)

    def write_share(self, description: Description, pieces: Iterable[Piece], guard: SaveGuard | None) -> None:
        folder = snapshot_files.folder_of(self.path, description.version, REGULAR)
        try:
            check = functools.partial(guard.check, f"{folder} is not saved") if guard else bool
            snapshot_files.write(folder, description, pieces, self.streaming, check)
        except OSError as error:
            raise CheckpointError(
                f"{folder} could not be written: {error}. Earlier checkpoints are untouched; free space or correct "
                "the permissions of the directory"
            ) from error
        note_saved(description.version.step)

    def drop(self, part: Shard, step: int) -> None:
        remove(self.of(part), step)

    def drop_after(self, step: int) -> None:
        snapshot_files.remove_until(self.path, math.inf, after=step, kinds=KINDS)
        for part in self.parts():
            for later in self.steps(part):
                if later > step:
                    self.drop(part, later)

    def drop_other_parts(self, parts: Sequence[Shard], complete: int) -> None:
        with contextlib.suppress(OSError):
            own = self.steps(parts[0])
            for part in set(self.parts()) - set(parts) if complete in own and len(own) >= self.kept else ():
                for step in self.steps(part).difference(own, self.pinned()):
                    if step < complete:
                        self.drop(part, step)

    def files(self) -> Iterator[SavedFile]:
        paths = [(step, False, path_of(self.of(part), step)) for part in self.parts() for step in self.steps(part)]
        folders = snapshot_files.folders_in(self.path).items()
        paths += [(step, True, path) for folder, step in folders for path in snapshot_files.files_in(folder)]
        for step, is_snapshot, path in paths:
            is_emergency = is_snapshot and path.parent.name.startswith(EMERGENCY)
            with contextlib.suppress(FileNotFoundError):
                yield SavedFile(step, is_snapshot, is_emergency, path.stat().st_size, path.stat().st_mtime)
