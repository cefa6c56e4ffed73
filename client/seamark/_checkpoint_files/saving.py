"""Writes a checkpoint, and removes those that are too old."""

from __future__ import annotations

import functools
import hashlib
import itertools
import logging
import os
import stat
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, Protocol

import xxhash

from seamark._base.environment import INCARNATION
from seamark._base.urls import refuse_url
from seamark._checkpoint_files.digests import digest_of, identity, remember
from seamark._checkpoint_files.files import (
    PAUSE,
    claimed,
    fsync,
    is_called,
    lock,
    make_directory,
    marker_of,
    move,
    names_in,
    path_of,
    steps,
)
from seamark._checkpoint_files.marks import CheckpointError, Marker
from seamark._checkpoint_files.places import place_for_saving
from seamark._checkpoint_files.reading import find_marker, is_cut
from seamark._checkpoint_files.streams import Streaming
from seamark._checkpoint_files.tidying import remove_lone_marker, set_cut_aside
from seamark._worker.connection.notices import report_save
from seamark._worker.stops import fence
from seamark._worker.stops.fence import InvalidStateError

if TYPE_CHECKING:
    from seamark._worker.activity.progress import ProgressPage

REMOVED_TOGETHER = 100
WRITER_PATIENCE = 5.0
"""Seconds that a save waits for a concurrent save of the same step.

A killed process may take this long to free its memory.
"""

Occupant = Literal["nothing", "the same content", "this checkpoint"]

_is_saving = ContextVar("_is_saving", default=False)
_log = logging.getLogger("seamark.checkpoints")


class SaveGuard(Protocol):
    """Rejects a checkpoint before it is published if its tensors may be corrupt."""

    def check(self, refusal: str) -> None:
        """Raises an InvalidStateError, prefixed with ``refusal``, if the written tensors may be corrupt."""


def save(directory: str | os.PathLike[str], step: int, payload: object, *, keep: int = 2) -> Path:
    """Save the checkpoint of a step. Once this has returned, the checkpoint survives a power failure::

        seamark.checkpoints.save("ckpt", step, {"model": model.state_dict(), "optimizer": optimizer.state_dict()})

    Args:
        directory: the checkpoint directory, created if missing. Use one directory per writer. Other files in it are not
            touched.
        step: the number of the step, 0 or more.
        payload: the object to save. It may contain tensors, numbers, strings and containers of these, which `load` can
            read without executing code.
        keep: how many checkpoints to keep, this one included. Older ones are removed.

    Returns:
        The path of the ``.pt`` file.

    Raises:
        CheckpointError: the file could not be written (disk full, no permission), `load` would reject the payload, the
            step already has a valid checkpoint with different content, a file that Seamark did not write has the same
            name, another process is saving this step, or a failure aborted NCCL collectives, which corrupts tensors.
            Earlier checkpoints are untouched.
        ValueError: `step` is negative or `keep` is less than 1.
    """
    try:
        path = save_behind(fence.current, directory, step, payload, keep=keep)
    except CheckpointError as error:
        # A script may catch the error, or save in a thread. A save that a fault has broken comes again by itself.
        if not isinstance(error.__context__, InvalidStateError):
            report_save(Path(directory), step, str(error))
        raise
    report_save(Path(directory), step)
    return path


def save_behind(
    guard: SaveGuard | None,
    directory: str | os.PathLike[str],
    step: int,
    payload: object,
    keep: int,
    streaming: Streaming | None = None,
    spared: Collection[int] = (),
) -> Path:
    """Saves a checkpoint like `save`, unless ``guard`` rejects it.

    Pass ``guard=None`` for a state that cannot be corrupt. ``streaming`` is for Seamark's own checkpoints, which
    contain only tensors and plain data. They use a fast digest instead of SHA-256 and the zip archive's CRCs, and are
    not read back.
    """
    if step < 0 or keep < 1:
        raise ValueError(f"step must be 0 or more and keep 1 or more, not step={step} and keep={keep}")
    refuse_url(directory)
    folder = Path(directory)
    path = path_of(folder, step)
    page = _page()
    with page.saving() if page is not None else nullcontext(), writing():
        _save(folder, path, payload, guard, streaming)
    note_saved(step)
    try:
        with writing():
            remove_older(folder, step, keep - 1, spared)
    except OSError as error:
        _log.warning("Old checkpoints in %s could not be removed: %s. Step %d is saved.", folder, error, step)
    return path


def note_saved(step: int) -> None:
    """Reports a saved step to the agent, which counts it as progress."""
    if (page := _page()) is not None:
        page.saved(step)


@contextmanager
def writing(is_writing: bool = True) -> Iterator[None]:
    """Exempts the block from hang detection, however slow the storage is.

    Pass False to suspend the exemption in a nested block. The block must not wait for other ranks, or their hangs would
    go undetected.
    """
    page = _page()
    before = page is not None and page.set_writing(is_writing)
    try:
        yield
    finally:
        if page is not None:
            page.set_writing(before)


@writing()
def remove(folder: Path, step: int) -> None:
    """Remove the checkpoint of a step, if Seamark has written it."""
    path = path_of(folder, step)
    if _state_of_own(path) is not None:
        _remove(folder, [path])


def _save(folder: Path, path: Path, payload: object, guard: SaveGuard | None, streaming: Streaming | None) -> None:
    try:
        make_directory(folder)
        unfinished = place_for_saving(folder) / f"{path.name}.tmp"
        with _new_file(unfinished, streaming) as content, _new_file(marker_of(unfinished), streaming) as marker:
            _torch_save(payload, content)
            if guard is not None:
                guard.check(f"{path} is not saved")
            _publish(path, content, marker)
        remember(identity(os.stat(path)), content.digest)
    except InvalidStateError as error:
        raise CheckpointError(str(error)) from None
    except OSError as error:
        raise CheckpointError(
            f"{path} could not be written: {error}. Earlier checkpoints are untouched; free space or correct "
            "the permissions of the directory, then save again."
        ) from error


def _page() -> ProgressPage | None:
    """Returns the progress page that reports checkpoints to the agent, which resets the job's restart count.

    Returns None without an agent, or if the page can't be created: a failure to report must not prevent the save.
    """
    incarnation = os.environ.get(INCARNATION)
    return _page_of(incarnation, os.getpid()) if incarnation else None


@functools.cache
def _page_of(incarnation: str, pid: int) -> ProgressPage | None:
    """Opens the progress page, trying only once per process because each failure may leak a file descriptor."""
    from seamark._worker.activity.canaries import worker_page

    try:
        return worker_page(incarnation)
    except (OSError, RuntimeError) as error:  # no memory, or no thread
        _log.warning("Checkpoints can't be reported to the agent: %s", error)
        return None


class HashedFile:
    """A file that is being written; counts and hashes what is written."""

    def __init__(self, file: BinaryIO, streaming: Streaming | None) -> None:
        self.path = Path(file.name)
        self.size = 0
        self._file, self.streaming = file, streaming
        self._digest = xxhash.xxh3_128() if streaming else hashlib.sha256()

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()

    @writing()
    def write(self, data: bytes | memoryview) -> int:
        if self.streaming:
            self.streaming.write(self._file, self.size, data)
        else:
            self._file.write(data)
        self._digest.update(data)
        self.size += len(data)
        return len(data)

    def flush(self) -> None:
        self._file.flush()

    def sync(self) -> int:
        """Write everything to disk, and return the time of the last write in ns."""
        self._file.flush()
        os.fsync(self._file.fileno())
        return os.fstat(self._file.fileno()).st_mtime_ns

    def is_called(self, path: Path) -> bool:
        return is_called(self._file.fileno(), path)


@contextmanager
def _new_file(path: Path, streaming: Streaming | None = None) -> Iterator[HashedFile]:
    """Create a file that is locked within the block. If it still has this name at the end, it is removed."""
    file = _create_alone(path)
    try:
        yield HashedFile(file, streaming)
    finally:
        with suppress(OSError):  # `clean` removes it later
            if is_called(file.fileno(), path):
                os.unlink(path)
        file.close()


def _create_alone(path: Path) -> BinaryIO:
    """Create and lock a file. If a killed save has left a file of this name, that one is removed.

    The old file is not overwritten, because it may be a published checkpoint with a second name.
    """
    until = time.monotonic() + WRITER_PATIENCE
    while True:
        try:
            file = open(path, "xb")  # noqa: SIM115 - it stays open
        except FileExistsError:
            with claimed(path) as state:
                if state in ("locked", "unknown"):
                    os.unlink(path)
                    continue
            _wait(path, until)
            continue
        try:
            # Another process may have removed it as a leftover before it was locked.
            if lock(file.fileno()) != "held" and is_called(file.fileno(), path):
                return file
        except BaseException:
            file.close()
            raise
        file.close()


def _wait(path: Path, until: float) -> None:
    if time.monotonic() > until:
        raise CheckpointError(f"{path} is being written by another process. Give each writer a directory of its own.")
    time.sleep(PAUSE)


def _torch_save(payload: object, content: HashedFile) -> None:
    import torch

    from seamark._torch.serialization import save_without_crc

    _leave_out_gpu_numbers()
    handled = sys.exception()
    token = _is_saving.set(True)
    try:
        # Between its writes, torch waits for the GPU, which may be stuck in a collective.
        with writing(False):
            (save_without_crc if content.streaming else torch.save)(payload, content)
    except RuntimeError as error:
        # If an error stops a write (disk full, an interrupt), torch's zip writer hides it under an "unexpected pos".
        cause: BaseException = error
        while cause.__context__ is not None and cause.__context__ is not handled:
            cause = cause.__context__
        raise cause from None
    finally:
        _is_saving.reset(token)
    content.flush()
    if not content.streaming and (refused := torch.serialization.get_unsafe_globals_in_checkpoint(content.path)):
        raise CheckpointError(
            f"The payload holds {', '.join(sorted(refused))}, which `load` refuses: unpickling can run code. "
            "Convert it to tensors, numbers, strings, lists or dicts."
        )


@functools.cache
def _leave_out_gpu_numbers() -> None:
    """Tags saved tensors "cuda" instead of "cuda:1", so that ranks with equal states write identical files."""
    import torch

    def tag(storage: Any) -> str | None:
        return "cuda" if _is_saving.get() and storage.device.type == "cuda" else None

    # torch fails if two functions have one priority. This one answers, so it comes after Seamark's other ones.
    torch.serialization.register_package(-70, tag, lambda storage, location: None)


def _publish(path: Path, content: HashedFile, marker: HashedFile) -> None:
    """Renames a checkpoint and its marker into place, marker first, so that the ``.pt`` never lacks a marker."""
    mark = marker_of(path)
    mtime_ns = content.sync()
    there = _make_way(path, content)
    if there != "this checkpoint":
        marker.write(Marker(content.size, content.digest, mtime_ns, adopted=there != "nothing").encode())
        marker.sync()
        _name(marker, mark)
    if there == "nothing":
        try:
            fsync(path.parent)
            _name(content, path)
        except BaseException:
            if not content.is_called(path):
                mark.unlink(missing_ok=True)
            raise
    else:
        fsync(path)
    fsync(path.parent)


def _name(file: HashedFile, path: Path) -> None:
    try:
        move(file.path, path)
    except FileExistsError:  # created after `_make_way` has checked
        raise _in_the_way(path) from None


def _make_way(path: Path, content: HashedFile) -> Occupant:
    """Frees the file names for a new checkpoint, holding locks that exclude concurrent cleanup."""
    until = time.monotonic() + WRITER_PATIENCE
    while True:
        with claimed(path, shared=True) as file, claimed(marker_of(path), shared=True) as marker:
            if "held" not in (file, marker):
                return _remove_spare_files(path, content)
        _wait(path, until)


def _remove_spare_files(path: Path, content: HashedFile) -> Occupant:
    """Removes a corrupt Seamark checkpoint or orphaned marker at ``path``, and returns what remains there.

    Raises:
        CheckpointError: another file has one of the names, or a valid checkpoint of this step has other content.
    """
    found = _marker_in_the_way(path)
    occupant: Occupant = "nothing"
    if os.path.lexists(path):
        if _has_content(path, content.size, content.digest):
            if found and found[0].digest == content.digest:
                return "this checkpoint"
            occupant = "the same content"
        elif found and _has_content(path, found[0].size, found[0].digest):
            raise CheckpointError(
                f"{path} is a valid checkpoint of this step with other content. Resume from it, or give each run "
                "a directory of its own."
            )
        elif found and found[0].unchanged(os.lstat(path), found[1]):
            os.unlink(path)
            fsync(path.parent)  # beside the new marker it would look like another program's
        elif found and is_cut(path, found[0]):
            set_cut_aside(path)
        else:
            raise _in_the_way(path)
    if found:
        marker_of(path).unlink(missing_ok=True)
    return occupant


def _marker_in_the_way(path: Path) -> tuple[Marker, os.stat_result] | None:
    try:
        return find_marker(path)
    except CheckpointError as error:
        raise _in_the_way(marker_of(path)) from error


def _in_the_way(path: Path) -> CheckpointError:
    return CheckpointError(
        f"{path} is in the way: Seamark did not write it, so it stays as it is. Move it or give this run a directory "
        "of its own, then save again."
    )


def _has_content(path: Path, size: int, digest: str) -> bool:
    """Whether a file has this content. It is read only if its size matches, and once per host."""
    try:
        with open(path, "rb") as file:
            return os.fstat(file.fileno()).st_size == size and digest_of(file, like=digest) == digest
    except OSError:
        return False


def remove_older(folder: Path, step: int, keep: int, spared: Collection[int] = ()) -> None:
    """Keep the `keep` newest complete checkpoints before `step` and the `spared` ones. Remove Seamark's others.

    Each ``.pt`` is removed from disk before its marker. Without the marker it would look like another program's, and
    stay.
    """
    doomed: list[Path] = []
    for older in sorted(steps(names_in(folder), ".done"), reverse=True):
        path = path_of(folder, older)
        if older >= step or remove_lone_marker(path):
            continue
        state = _state_of_own(path)
        if state is not None and keep == 0:
            if older not in spared:
                doomed.append(path)
        elif state == "whole":
            keep -= 1
    # A process may have a thousand open files, and each lock needs one.
    for batch in itertools.batched(doomed, REMOVED_TOGETHER):
        _remove(folder, batch)


def _remove(folder: Path, doomed: Sequence[Path]) -> None:
    with ExitStack() as locked:
        for path in doomed:
            locked.enter_context(claimed(marker_of(path)))  # otherwise another process would report a lost checkpoint
            path.unlink(missing_ok=True)
        fsync(folder)
        for path in doomed:
            marker_of(path).unlink(missing_ok=True)


def _state_of_own(path: Path) -> Literal["whole", "damaged"] | None:
    """Classifies a checkpoint file by its size, or returns None if nothing proves that Seamark wrote it.

    The mtime serves as proof, so that a save does not read gigabytes. Only a copied file, whose mtime differs, is
    hashed, and only once.
    """
    try:
        found = find_marker(path)
        status = os.lstat(path)
    except (CheckpointError, FileNotFoundError):
        return None
    if found is None or found[0].adopted or stat.S_ISLNK(status.st_mode):
        return None
    marker, marked = found
    if marker.unchanged(status, marked):
        return "whole" if status.st_size == marker.size else "damaged"
    return "whole" if _has_content(path, marker.size, marker.digest) else None
