"""Writes the latest good snapshot as an emergency checkpoint when a job ends.

Each host's fork server runs this module as a program. It needs only host memory, so the ranks may be dead, hung or
evaluating. It starts writing immediately, and checks again when stdin closes, which signals that the ranks have exited.
If the ranks are about to hand over a final snapshot, it waits briefly for that, so that the state is written only once.
It does not import torch, which would take seconds.

The script's files go first, and a step is reported as saved only when they are stored too.

The hosts don't communicate. Each writes its share of the latest step and watches the directory for the other shares. If
they don't appear, a host may be lost, so it writes everything it has, including its copies of other hosts' snapshots
and files.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import signal
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait

from msgspec.structs import replace

from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._objects.locations import store_at
from seamark._objects.store import StoreError
from seamark._storage import last_save_outputs as outputs
from seamark._storage.disk.snapshot_places import InFolder, InStore
from seamark._storage.memory.description import Description, decode, is_complete
from seamark._storage.memory.retention import Version
from seamark._storage.save_order import HANDED_OVER, LOOK_EVERY, PROMISED, UPLOADER, SaveOrder, use_access_of_ranks
from seamark._storage.traces import COPY, OWN, DamagedTrace, RankTrace, last_whole_step, traces_in, write_traces
from seamark._worker.connection.notices import print_line, report_last_save, report_save
from seamark._worker.host.host_memory import SAVE_ORDER, SNAPSHOT, Area, HostMemory, host_memory

PATIENCE = 5.0
"""Seconds without write progress from other hosts after which this host stops waiting for them."""
RANKS_STOP_WITHIN, LONGEST_WAIT = 2.0, 5.0
"""Seconds that the writer waits for the ranks' final snapshot: after their latest step, and in all."""
LARGEST_EARLIER = 512 << 20
"""The bytes on one host up to which the snapshot before the saved one is written too, if an edit would need it."""


class LastSave:
    """Writes this host's latest snapshot of one run as an emergency checkpoint when the job ends.

    Args:
        memory, job_memory: the run's part of the host's memory, and all of it. Only the script's files need the latter.
    """

    def __init__(self, memory: HostMemory, order: SaveOrder, job_memory: HostMemory | None = None) -> None:
        self._job_memory = job_memory if outputs.has_outputs(memory) else None
        self._upload: Future[str] | None = None
        """The upload of the script's files for the step that is being written."""
        self._lack = ""
        """Why the saved step lacks those files."""
        self._parts: list[Description] = []
        """The written shares that have not been reported yet."""
        self._memory, self._order, self._directory = memory, order, order.directory
        self._reported, self.error = order.reported, ""
        use_access_of_ranks(memory)
        store = store_at(order.directory, SAVE_TIMEOUT.read_or_default(os.environ) / 2)
        self._place = InStore(store, order.job) if store else InFolder(order.directory, order.job)
        self._doubt = store.doubt if store else ""
        self._step, self._saved = order.finished, order.on_disk
        self._has_written_copies = False

    def run(self, *, ranks_have_ended: bool) -> bool:
        """Writes the emergency checkpoint. Returns False on an error, which is reported only on the final try."""
        try:
            self._save(ranks_have_ended=ranks_have_ended)
        except OSError as error:
            self.error = (
                str(error)
                if isinstance(error, StoreError)
                else f"can't write to {self._directory}: {error.strerror or error}"
            )
            # A job that goes on elsewhere removes these files with its next checkpoint.
            if ranks_have_ended and not isinstance(error, FileNotFoundError):
                report_save(self._reported, self._step, self.error)
            return False
        return True

    def run_alone(self) -> None:
        """Writes the newest good snapshot of which this host has all ranks' parts, if there is one."""
        slots = self._slots().values()
        for version in sorted((each for each in self._order.good if each.step > self._order.on_disk), reverse=True):
            if is_complete(own := [found for found in slots if found.version == version]):
                try:
                    self._place.check_owner()
                    self._begin_upload(version.step)
                    self._write(version, is_whole=any(found.share is None for found in own))
                    self._is_saved(version, waits=False)
                    self._report_files(version.step)
                except OSError as error:
                    report_save(self._reported, version.step, f"can't write to {self._directory}: {error}")
                return

    def save_earlier(self) -> None:
        """Also writes the snapshot before the saved one, if only that is followed by a whole recorded step.

        A job resumes from it only after an edit, so nothing is reported.
        """
        if version := self._earlier_version():
            try:
                self._place.check_owner()
                for area, found in self._slots().items():
                    if found.version == version and found.share is not None:
                        self._place.write(replace(found, size=found.share), memoryview(area.map(found.share or 1)))
            except OSError:
                self._place.discard(version)

    def _earlier_version(self) -> Version | None:
        try:
            traces = [RankTrace.decode(data) for data in traces_in(self._memory, OWN).values()]
        except DamagedTrace:
            return None
        whole = max((last_whole_step(trace.records) for trace in traces), default=-1)
        slots = self._slots().values()
        if whole >= self._saved or all(found.version.step != self._saved for found in slots):
            return None
        version = max((found.version for found in slots if found.version.step <= whole), default=None)
        size = sum(found.share or 0 for found in slots if found.version == version)
        return version if size <= LARGEST_EARLIER else None

    @property
    def saved_step(self) -> int:
        """The newest step that is known to be complete in the directory."""
        return self._saved

    def outcome(self) -> str:
        """Returns a message saying what was saved, for a job that has no coordinator to report it."""
        lost = max(self._order.finished - self._saved, 0)
        if self._lack:
            return f"step {self._saved} is not saved: {self._lack}"
        if self._doubt:
            return f"step {self._saved} may not be saved: {self._doubt}"
        if self._saved == self._order.on_disk and lost:
            return (
                f"the emergency checkpoint in {self._directory} is not complete: "
                "the same command resumes from an older checkpoint"
            )
        return (
            f"step {self._saved} is in {self._directory}, where the same command resumes; finished steps lost: {lost}"
        )

    def _save(self, *, ranks_have_ended: bool) -> None:
        newer = {found.version for found in self._slots().values() if found.version.step > self._order.on_disk}
        newer -= self._order.dropped
        try:
            self._place.check_owner()
        except OSError:
            if newer:
                raise
            return
        is_whole = not outputs.is_unsent(self._memory, self._order.on_disk)
        if not newer and self._order.on_disk and is_whole and self._slots():
            # The ranks have saved a later step themselves, perhaps while this one was written.
            earlier = self._earlier_version()
            self._place.remove_until((earlier.step if earlier else self._order.on_disk) - 1)
        self._save_newest(newer, ranks_have_ended=ranks_have_ended)
        if ranks_have_ended and self._saved:
            copies = traces_in(self._memory, COPY) if self._has_written_copies else {}
            write_traces(self._directory, copies | traces_in(self._memory, OWN))
        if self._upload and (ranks_have_ended or self._upload.done()):
            self._report_files(self._step)
        elif ranks_have_ended and self._job_memory and self._saved:
            # The ranks may have run out of time, or have closed an archive since.
            self._upload = outputs.begin_upload(self._job_memory, self._memory, self._saved)
            self._upload.result()
            if not is_whole:
                self._report_files(self._saved)

    def _begin_upload(self, step: int) -> None:
        """Gives the script's files their head start. The rest of them is sent beside the state."""
        self._parts = []
        if self._job_memory:
            self._upload = outputs.begin_upload(self._job_memory, self._memory, step)
            wait([self._upload], outputs.head_start())

    def _report_files(self, step: int) -> None:
        """Waits for the script's files, and then makes the reports that have waited for them."""
        if self._upload is None:
            return
        self._lack = outputs.without_files(self._upload.result())
        if self._lack:
            report_save(self._reported, step, self._lack)
            return
        for part in self._parts:
            self._report_part(part)
        # The shares of the other hosts count when these have reported their files.
        if self._saved == step and (self._has_written_copies or not self._parts):
            report_save(self._reported, step, self._doubt)
        if self._saved == step:
            self._remove_earlier()

    def _save_newest(self, newer: set[Version], *, ranks_have_ended: bool) -> None:
        # A host may have missed the last vote. But no other one would write a step that is not good.
        while good := [version for version in newer if version in self._order.good or self._place.has_begun(version)]:
            version = max(good)
            newer.remove(version)
            self._begin_upload(version.step)
            self._write(version, is_whole=False)
            if self._is_saved(version, waits=ranks_have_ended) or not ranks_have_ended:
                return
            if self._job_memory:
                outputs.send_parcels(self._job_memory, self._memory, version.step)
            self._write(version, is_whole=True)
            self._has_written_copies = True
            if self._is_saved(version, waits=len(good) == 1):
                return

    def _slots(self) -> dict[Area, Description]:
        areas = self._memory.areas(SNAPSHOT).values()
        return {area: description for area in areas if (description := decode(area.read_header()))}

    def _write(self, version: Version, *, is_whole: bool) -> None:
        self._step = version.step
        with contextlib.ExitStack() as held:
            writes = []
            for area, found in self._slots().items():
                if found.version == version and (size := found.size if is_whole else found.share) is not None:
                    held.enter_context(area.held())
                    # A rank may have taken the slot for its next snapshot just before.
                    if decode(area.read_header()) == found:
                        writes.append((area, replace(found, size=size)))
            report_last_save(self._reported, version.step, self._order.finished)
            try:
                with ThreadPoolExecutor(8) as threads:
                    list(threads.map(lambda write: self._write_slot(*write), writes))
            except OSError:
                # In a job on several hosts, another one may still complete these files.
                if sum(found.share is not None for _, found in writes) == version.ranks:
                    self._place.discard(version)
                raise

    def _write_slot(self, area: Area, description: Description) -> None:
        self._place.write(description, memoryview(area.map(description.size or 1)))
        if description.share is not None and self._upload:
            self._parts.append(description)
        elif description.share is not None:
            self._report_part(description)

    def _report_part(self, description: Description) -> None:
        # Only the coordinator can count the parts on hosts with disks of their own.
        step, attempt, ranks = description.version
        report_save(self._reported, step, self._doubt, part=description.rank, parts=ranks, attempt=attempt)

    def _is_saved(self, version: Version, *, waits: bool) -> bool:
        size, changed_at = -1, time.monotonic()
        while not is_complete(self._place.descriptions(version)):
            if size != (size := self._place.progress(version)):
                changed_at = time.monotonic()
            if not waits or time.monotonic() > changed_at + PATIENCE:
                return False
            time.sleep(self._place.look_every)
        self._saved = version.step
        if self._upload is None:
            report_save(self._reported, version.step, self._doubt)
            self._remove_earlier()
        return True

    def _remove_earlier(self) -> None:
        # The step from which this run began stays, because no reader has verified the new one yet.
        self._place.remove_until(self._order.on_disk - 1)


def save_all(memory: HostMemory, *, ranks_have_ended: bool, prints: bool = False) -> bool:
    """Writes an emergency checkpoint for each run of the job, latest first. Returns True if there was no error."""
    has_no_error, saved = True, list[tuple[HostMemory, LastSave]]()
    for training in reversed(memory.groups_with(SAVE_ORDER)):
        if order := SaveOrder.read(training):
            save = LastSave(training, order, memory)
            has_no_error &= save.run(ranks_have_ended=ranks_have_ended)
            if prints and order.finished:
                print_line(save.outcome())
            saved += [(training, save)] * bool(save.saved_step and not save.error)
    if saved and ranks_have_ended:
        training, save = saved[0]
        save.save_earlier()
        outputs.send_rest(memory, training)
    return has_no_error


def save_alone(memory: HostMemory) -> None:
    """Saves the runs of which this host has a complete snapshot, before it gives that memory back to the script."""
    for training in memory.groups_with(SAVE_ORDER):
        if order := SaveOrder.read(training):
            LastSave(training, order, memory).run_alone()


def stop_waiting_at(began: float, finished_at: float, *, are_stopping: bool) -> float:
    """Returns the time at which the writer saves an older snapshot, because the ranks' final one is late.

    Ranks that make steps notice SIGTERM soon. Ranks that have made none for a while are evaluating, or hang.
    """
    return min(began + LONGEST_WAIT, math.inf if are_stopping else finished_at + RANKS_STOP_WITHIN)


def save_for_ranks(training: HostMemory, memory: HostMemory | None = None) -> None:
    """Saves the ranks' final snapshot on their behalf, and runs until they exit.

    If they are slow to stop, an older snapshot is saved first.
    """
    saved, began, has_begun = PROMISED, time.monotonic(), False
    with (area := training.area(UPLOADER)).held():
        while not select.select([sys.stdin], [], [], LOOK_EVERY)[0] and (order := SaveOrder.read(training)):
            handed = max(map(int, training.headers(HANDED_OVER)), default=PROMISED)
            is_final = handed != saved and handed == max(order.good, default=(PROMISED,))[0]
            is_late = time.monotonic() > stop_waiting_at(began, order.finished_at, are_stopping=handed != PROMISED)
            if is_final or (is_late and not has_begun):
                (save := LastSave(training, order, memory)).run(ranks_have_ended=False)
                saved, has_begun = handed if is_final else saved, True
                area.write_header(b"%d %s" % (saved, save.error.encode(errors="replace")))


def main() -> int:
    """Runs the emergency checkpoint writer and returns its exit code, which is 0 even after a reported write error."""
    # Slurm and systemd send their signals to each process of a job, and mean the ranks.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    if (memory := host_memory()) is None:
        print(
            "seamark: this program is internal: Seamark's fork server starts it with a job's snapshot memory",
            file=sys.stderr,
        )
        return 2
    if "--alone" in sys.argv:
        save_alone(memory)
        return 0
    for latest in memory.groups_with(SAVE_ORDER)[-1:]:
        if "--waiting" in sys.argv:
            # The job waits for a lost host, so its ranks take no further snapshot.
            save_all(memory, ranks_have_ended=True)
        elif (order := SaveOrder.read(latest)) and (store_at(order.directory) or latest.headers(HANDED_OVER)):
            save_for_ranks(latest, memory)
        else:
            save_all(memory, ranks_have_ended=False)
    sys.stdin.buffer.read()
    save_all(memory, ranks_have_ended=True, prints="--print" in sys.argv)
    return 0


if __name__ == "__main__":
    sys.exit(main())
