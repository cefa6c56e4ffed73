"""Writes the newest good snapshot of a job that ends. The keeper of each host runs this module as a program.

It needs only the host's memory, so the ranks may be dead, hang or evaluate. It begins at once, and looks again when its
stdin ends, which says that the ranks have ended. It does not import torch, which would take seconds.

The hosts don't talk to each other. Each writes its share of the newest step, and sees in the directory whether the
others do. If not, a host may be lost, so it writes all that it has, with its copies from other hosts.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from seamark._storage.disk import snapshot_files
from seamark._storage.memory.description import PREFIX, Description, decode, is_complete
from seamark._storage.memory.retention import Version
from seamark._storage.save_order import SaveOrder
from seamark._worker.host_memory import SAVE_ORDER, Area, HostMemory, host_memory
from seamark._worker.notices import print_line, report_last_save, report_save
from seamark.checkpointing.job_lock import last_job

PATIENCE = 5.0
"""Seconds in which no other host writes anything, after which this one stops waiting for them."""
LOOK_EVERY = 0.05


class LastSave:
    """That of one training on this host."""

    def __init__(self, memory: HostMemory, order: SaveOrder) -> None:
        self._memory, self._order, self._directory = memory, order, Path(order.directory)
        self._reported = Path(order.reported)
        self._description_in = functools.cache(snapshot_files.description_in)
        self._step, self._saved = order.finished, order.on_disk

    def run(self, *, ranks_have_ended: bool) -> bool:
        """Returns False after an error, which is reported if there will be no further try."""
        try:
            self._save(ranks_have_ended=ranks_have_ended)
        except OSError as error:
            # A job that goes on elsewhere removes these files with its next checkpoint.
            if ranks_have_ended and not isinstance(error, FileNotFoundError):
                report_save(self._reported, self._step, f"can't write to {self._directory}: {error.strerror or error}")
            return False
        return True

    def outcome(self) -> str:
        """For a job without a coordinator, which would say it."""
        lost = max(self._order.finished - self._saved, 0)
        if self._saved == self._order.on_disk and lost:
            return f"the last save to {self._directory} is not complete: the same command goes on from an older one"
        return (
            f"step {self._saved} is in {self._directory}, where the same command goes on; finished steps lost: {lost}"
        )

    def _save(self, *, ranks_have_ended: bool) -> None:
        newer = {found.version for found in self._slots().values() if found.version.step > self._order.on_disk}
        owner = last_job(self._directory)
        if owner not in (None, self._order.job) or not self._directory.exists():
            # A new run would find a state that the user, or the end of the script, has done away with.
            if newer:
                raise OSError(f"the job {owner} has used it since" if owner else "it does not exist any more")
            return
        if not newer and self._order.on_disk:
            # The ranks have saved a later step themselves, perhaps while this one was written.
            snapshot_files.remove_until(self._directory, self._order.on_disk - 1)
        # A host may have missed the last vote. But no other one would write a step that is not good.
        while good := [version for version in newer if version in self._order.good or self._folder(version).exists()]:
            version = max(good)
            newer.remove(version)
            self._write(version, is_whole=False)
            if self._is_saved(version, waits=ranks_have_ended) or not ranks_have_ended:
                return
            self._write(version, is_whole=True)
            if self._is_saved(version, waits=len(good) == 1):
                return

    def _folder(self, version: Version) -> Path:
        return snapshot_files.folder_of(self._directory, version)

    def _slots(self) -> dict[Area, Description]:
        areas = self._memory.areas(PREFIX).values()
        return {area: description for area in areas if (description := decode(area.read_header()))}

    def _write(self, version: Version, *, is_whole: bool) -> None:
        self._step = version.step
        with contextlib.ExitStack() as held, ThreadPoolExecutor(8) as threads:
            writes = []
            for area, found in self._slots().items():
                if found.version == version and (size := found.size if is_whole else found.share) is not None:
                    held.enter_context(area.held())
                    # A rank may have taken the slot for its next snapshot just before.
                    if decode(area.read_header()) == found:
                        writes.append((area, replace(found, size=size)))
            report_last_save(self._reported, version.step, self._order.finished)
            list(threads.map(lambda write: self._write_slot(*write), writes))

    def _write_slot(self, area: Area, description: Description) -> None:
        snapshot_files.write(self._directory, description, memoryview(area.map(description.size or 1)))
        if description.share is not None:
            # Only the coordinator can count the parts on hosts with disks of their own.
            step, attempt, ranks = description.version
            report_save(self._reported, step, part=description.rank, parts=ranks, attempt=attempt)

    def _is_saved(self, version: Version, *, waits: bool) -> bool:
        folder, size, changed_at = self._folder(version), -1, time.monotonic()
        while not self._is_complete(folder):
            if size != (size := _bytes_in(folder)):
                changed_at = time.monotonic()
            if not waits or time.monotonic() > changed_at + PATIENCE:
                return False
            time.sleep(LOOK_EVERY)
        self._saved = version.step
        report_save(self._reported, version.step)
        # The step from which this run began stays, because nobody has verified the new one yet.
        snapshot_files.remove_until(self._directory, self._order.on_disk - 1)
        return True

    def _is_complete(self, folder: Path) -> bool:
        return is_complete([*filter(None, map(self._description_in, snapshot_files.files_in(folder)))])


def _bytes_in(folder: Path) -> int:
    """-1 if a file was renamed just now, or the folder is missing."""
    with contextlib.suppress(FileNotFoundError):
        return sum(map(_size_of, folder.iterdir()))
    return -1


def _size_of(path: Path) -> int:
    """NFS caches a size for 3 s or more, unless the file is opened."""
    with open(path, "rb", buffering=0) as file:
        return os.fstat(file.fileno()).st_size


def save_all(memory: HostMemory, *, ranks_have_ended: bool, prints: bool = False) -> bool:
    """Saves each training of the job, the latest first. Returns whether there was no error."""
    has_no_error = True
    for training in reversed(memory.groups_with(SAVE_ORDER)):
        if order := SaveOrder.read(training):
            save = LastSave(training, order)
            has_no_error &= save.run(ranks_have_ended=ranks_have_ended)
            if prints and order.finished:
                print_line(save.outcome())
    return has_no_error


def main() -> int:
    """Returns 0 also after an error that it has reported."""
    # Slurm and systemd send their signals to each process of a job, and mean the ranks.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    if (memory := host_memory()) is None:
        print("seamark: this program is started by a keeper, which gives it the memory of a job", file=sys.stderr)
        return 2
    save_all(memory, ranks_have_ended=False)
    sys.stdin.buffer.read()
    save_all(memory, ranks_have_ended=True, prints="--print" in sys.argv)
    return 0


if __name__ == "__main__":
    sys.exit(main())
