"""Deletes, truncates or overwrites a file of the script for a resume, and keeps what it takes away.

Each *piece* that is taken away becomes a file in the run's directory. It is dropped when the run has written it again.
What is left at the end goes beside its original, as ``NAME.before-step-N``. Callers take away only what is provably
the run's. Any other version of an output goes to `keep_both`.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import io
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import msgspec

from seamark._auto.files.ranges import ByteSpan
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import DIRECTORY, checksum
from seamark._auto.record.pieces import IN_RUN, Piece, described_in, name_beside
from seamark._base import files
from seamark._base.environment import LOOPS_DIRECTORY
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user

LOCAL = f"{DIRECTORY}.aside"
"""Begins the name of the directory for pieces if the run has no directory on this host."""
OTHER_VERSION, STORED_VERSION = ".other-version", ".stored-version"
"""The endings that `keep_both` gives to the file that it has found, and to the restored one."""
EVENTS = ".tfevents."
BLOCK = 1 << 20
CREATE_TRIES = 10


def is_written_again(taken: int, written: int) -> bool:
    """Whether ``written`` bytes replace ``taken`` ones. Repeated lines have other times, and so other lengths."""
    return 2 * written >= taken


class Aside:
    """Changes the script's files for a resume. A method that can't keep the bytes raises OSError, and changes nothing.

    Attributes:
        step: the step from which this process resumes.
        attempt: as in `Piece`.
        changed_by_others: the files that have changed while no job of the run was there to write them.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record, self.step, self.attempt = record, 0, f"{record.job} {record.restarts}"
        self.changed_by_others: set[str] = set()
        self._cuts: dict[str, list[Piece]] = {}
        self.before_change: Callable[[str], object] = bool
        """Is told each file that is about to be moved, cut or overwritten."""
        self.after_new_file: Callable[[str], object] = bool
        """Is told each file that `put_beside` has created."""

    # --- taking away ---------------------------------------------------------------------------------------

    def remove(self, path: str, *, is_waiting: bool = False, rank: int | None = None) -> None:
        """Moves a file aside."""
        self.before_change(path)
        piece = self._new_piece(path, is_waiting=is_waiting, rank=rank)
        try:
            self._move(path, piece)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            # A copy to another file system could take minutes.
            near = Path(path).with_name(LOCAL) / os.path.basename(piece.kept)
            near.parent.mkdir(exist_ok=True)
            piece.kept = self._record.portable(str(near))
            self._move(path, piece)

    def keep(self, path: str, content: bytes | Path, *, is_waiting: bool = False, rank: int | None = None) -> None:
        """Keeps the ``content`` of a file that other code is about to overwrite."""
        piece = self._new_piece(path, is_waiting=is_waiting, rank=rank)
        self._create(lambda: files.create(self.file_of(piece), content))
        self._describe(piece)

    def cut(self, path: str, start: int, end: int, *, repeated_from: int | None = None) -> int:
        """Removes the bytes from ``start`` to ``end`` in place, and returns the file's new size.

        The bytes behind ``repeated_from`` are not kept, because code that has run again has written them twice.
        """
        return self.cut_out(path, [ByteSpan(start, end)], repeated_from=repeated_from)

    def cut_out(
        self, path: str, spans: Sequence[ByteSpan], *, repeated_from: int | None, is_foreign: bool | None = None
    ) -> int:
        """Like `cut`, for several ascending spans. ``is_foreign`` says whether they may be another writer's."""
        self.before_change(path)
        with io.FileIO(path, "r+") as file:
            taken = (
                spans if repeated_from is None else [ByteSpan(start, min(end, repeated_from)) for start, end in spans]
            )
            if any(start < end for start, end in taken):
                piece = self._new_piece(path, start=spans[0].start)
                piece.is_foreign = piece.is_foreign if is_foreign is None else is_foreign
                with self._create(lambda: self.file_of(piece).open("xb")) as kept:
                    kept.writelines(_blocks(file.fileno(), taken))
                self._describe(piece)
                self._cuts.setdefault(path, []).append(piece)
            size = spans[0].start
            for block in _blocks(file.fileno(), (ByteSpan(one.end, other.start) for one, other in pairwise(spans))):
                size += os.pwrite(file.fileno(), block, size)
            # Another job may append meanwhile.
            file.seek(spans[-1].end)
            while block := file.read(BLOCK):
                size += os.pwrite(file.fileno(), block, size)
            return file.truncate(size)

    def overwrite(self, path: str, content: bytes) -> None:
        """Gives a file other content in place, so that open descriptors and mappings see it."""
        if os.path.exists(path):
            self.before_change(path)
            self.keep(path, Path(path))
        fill(path, [content])

    # --- giving back ---------------------------------------------------------------------------------------

    def waiting(self, paths: Iterable[str]) -> dict[str, Piece]:
        """Returns the pieces of ``paths`` that wait for a resume."""
        wanted = set(paths)
        found = ((self._record.absolute(each.path), each) for each in (self._pieces() if wanted else ()))
        return {path: piece for path, piece in found if piece.is_waiting and path in wanted}

    def taken_since(self, snapshot_at: float) -> list[Piece]:
        """Returns what this rank has taken after a snapshot, to resume from an earlier step. The oldest comes first."""
        own = (each for each in self._pieces() if each.rank == self._record.rank and not each.is_waiting)
        later = (each for each in own if each.at > snapshot_at and each.step < self.step)
        return sorted(later, key=lambda each: each.at)

    def file_of(self, piece: Piece) -> Path:
        """Returns the file that has the bytes of a piece."""
        return Path(self._record.absolute(piece.kept))

    def put_back(self, piece: Piece) -> None:
        """Gives a whole file its name back. It replaces a file that repeated setup code has created."""
        self._move_to(piece, self._record.absolute(piece.path))

    def put_beside(self, piece: Piece) -> str:
        """Moves a piece beside its original, and returns its new path."""
        step = self.step if piece.is_waiting else piece.step
        path = name_beside(self._record.absolute(piece.path), f".before-step-{step}")
        self._move_to(piece, path)
        self.after_new_file(path)
        return path

    def release(self, piece: Piece) -> None:
        """Lets a waiting piece stay aside until the run has written it again."""
        self._describe(msgspec.structs.replace(piece, is_waiting=False, step=self.step))

    def drop(self, piece: Piece) -> None:
        """Deletes a piece whose bytes are in their place again."""
        for path in (self.file_of(piece), *self._descriptions(piece)):
            path.unlink(missing_ok=True)
            with contextlib.suppress(OSError):
                path.parent.rmdir()

    def forget_cuts(self, path: str) -> None:
        """Drops the pieces of a log that the script rotates or removes. Its new lines can't be counted after that."""
        for piece in self._cuts.pop(path, ()):
            with contextlib.suppress(OSError):
                if not piece.is_foreign:
                    self.drop(piece)

    def settle(self, *, is_end: bool, of_all_ranks: bool = False) -> None:
        """Drops the pieces that the run has written again. At its end, puts the others beside their originals."""
        left = []
        for piece in self._pieces():
            with contextlib.suppress(OSError):
                if piece.rank != self._record.rank and not of_all_ranks:
                    continue
                may_go = not piece.is_waiting and not piece.is_foreign
                if may_go and is_written_again(self.file_of(piece).stat().st_size, self._written(piece)):
                    self._drop_unless_needed(piece, is_end=is_end)
                elif is_end and self._has_all_lines(piece):
                    self.drop(piece)
                elif is_end:
                    left.append(shown_path(self.put_beside(piece)))
        for directory in self._directories() if is_end else ():
            # A move that has failed leaves the directory empty.
            with contextlib.suppress(OSError):
                directory.rmdir()
        if left:
            tell_user(
                f"a resume has taken output away that the run has not written again. It is kept as {some(left, ', ')}",
                tuple(left),
            )

    def _has_all_lines(self, piece: Piece) -> bool:
        """Whether a log has each line again that was cut out of it."""
        path = self._record.absolute(piece.path)
        if not (piece.start and piece.is_foreign and os.path.isfile(path)):
            return False
        with self.file_of(piece).open("rb") as kept, open(path, "rb") as log:
            missing = set(kept)
            missing.difference_update(log)
        return not missing

    def _drop_unless_needed(self, piece: Piece, *, is_end: bool) -> None:
        if is_end or piece.step != self.step:
            self.drop(piece)
        else:
            # The run has not come past this step for good, so a later state may still need the bytes.
            self._cuts.setdefault(self._record.absolute(piece.path), []).append(piece)

    # --- the pieces ----------------------------------------------------------------------------------------

    def _directories(self) -> list[Path]:
        # A run in a bucket, or one that has not reached its training, has no directory on this host.
        local = f"{LOCAL}-{checksum(os.environ.get(LOOPS_DIRECTORY)):08x}"
        return [*(Path(place, IN_RUN) for place in self._record.local_places), self._record.host_folder(local)]

    def _new_piece(self, path: str, *, start: int = 0, is_waiting: bool = False, rank: int | None = None) -> Piece:
        directory = self._directories()[0]
        kept, original = map(self._record.portable, (str(directory / os.urandom(8).hex()), path))
        rank = self._record.rank if rank is None else rank
        working = self._record.absolute(".")
        piece = Piece(original, kept, rank, time.time(), self.attempt, start, self.step, is_waiting, working)
        piece.is_foreign = path in self.changed_by_others
        return piece

    def _create[T](self, create: Callable[[], T]) -> T:
        """Calls ``create``, which makes a file in the pieces' directory. Any rank may remove that while it is empty."""
        directory = self._directories()[0]
        for _ in range(CREATE_TRIES - 1):
            with contextlib.suppress(FileNotFoundError, FileExistsError):
                directory.mkdir(exist_ok=True)
                return create()
        directory.mkdir(exist_ok=True)
        return create()

    def _descriptions(self, piece: Piece) -> list[Path]:
        return [directory / f"{os.path.basename(piece.kept)}.json" for directory in self._directories()]

    def _describe(self, piece: Piece) -> None:
        known = self._descriptions(piece)
        files.write(next(filter(Path.exists, known), known[0]), piece.encoded(), sync="content")

    def _move(self, path: str, piece: Piece) -> None:
        # With the description first, a kill leaves no piece whose origin is unknown.
        self._create(lambda: self._describe(piece))
        try:
            os.rename(path, self.file_of(piece))
        except OSError:
            self._descriptions(piece)[0].unlink()
            raise

    def _move_to(self, piece: Piece, path: str) -> None:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        shutil.move(self.file_of(piece), path)
        self.drop(piece)

    def _pieces(self) -> Iterator[Piece]:
        found = [piece for directory in self._directories() for piece in described_in(directory)]
        return (piece for piece in found if os.path.exists(self.file_of(piece)))

    def _written(self, piece: Piece) -> int:
        """Returns how many bytes have taken the place of a piece.

        TensorBoard continues in files with new names, and SQLite may have the latest rows in its write-ahead log.
        """
        path = Path(self._record.absolute(piece.path))
        related = path.parent.glob(f"*{EVENTS}*" if EVENTS in path.name else f"{glob.escape(path.name)}-wal")
        others = [each.stat() for each in related if each != path]
        own = path.stat().st_size - piece.start if path.exists() else 0
        return max(own, 0) + sum(each.st_size for each in others if each.st_mtime >= piece.at - 1)


def _blocks(descriptor: int, spans: Iterable[ByteSpan]) -> Iterator[bytes]:
    for start, end in spans:
        for at in range(start, end, BLOCK):
            yield os.pread(descriptor, min(BLOCK, end - at), at)


def fill(path: str, blocks: Iterable[bytes]) -> None:
    """Overwrites a file whose content is kept elsewhere. It is not emptied first, because it may be memory-mapped."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.writelines(blocks)
        file.truncate()


def fill_from(path: str, source: str, size: int | None = None) -> None:
    """Like `fill`, with the first ``size`` bytes of the file ``source``. None stands for all."""
    with open(source, "rb") as file:
        end = os.fstat(file.fileno()).st_size if size is None else size
        fill(path, (file.read(min(BLOCK, end - at)) for at in range(0, end, BLOCK)))


def replace(path: str, restored: str) -> None:
    """Gives the file ``restored`` the name of an earlier version of the same output."""
    os.replace(restored, path)


def remove_stored_version(path: str, *, is_folder: bool = False) -> None:
    """Deletes a file that the script has removed on another machine, or such a folder if it is empty."""
    (os.rmdir if is_folder else os.unlink)(path)


def keep_both(path: str, restored: str, *, gives_way: bool) -> str:
    """Keeps the file ``restored``, and the one that has its name ``path``. Returns the second name.

    Args:
        gives_way: whether the file at ``path`` gets the second name. Otherwise it stays as it is.
    """
    second = name_beside(path, OTHER_VERSION if gives_way else STORED_VERSION)
    if gives_way:
        os.rename(path, second)
    os.rename(restored, path if gives_way else second)
    return os.path.basename(second)


def remove_link(path: str) -> None:
    """Deletes a symlink that Seamark has created."""
    if os.path.islink(path):
        os.unlink(path)


def discard(path: str) -> None:
    """Deletes a file or directory that repeated code has just written, and that an undisturbed run would not have."""
    shutil.rmtree(path) if os.path.isdir(path) and not os.path.islink(path) else os.unlink(path)
