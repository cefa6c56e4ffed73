"""The `Storage` backend for checkpoints, which have one *part* for each model shard or for each rank (``shares``).

After a rollback, the ranks recompute later steps, possibly with different results. Each part therefore records the
attempt that computed its step, and a new attempt replaces the parts left by an earlier one.
"""

from __future__ import annotations

import contextlib
import functools
import os
import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

from seamark._base import urls
from seamark._base.free_memory import free_bytes
from seamark._base.job_settings import KEEP_HOURS, SAVE_TIMEOUT
from seamark._checkpoint_files.marks import CheckpointError
from seamark._checkpoint_files.saving import SaveGuard, writing
from seamark._objects.store import text_of
from seamark._state.layout import Fingerprint, Layout
from seamark._state.schema import PackedState, Shard, entries, metadata
from seamark._state.state_dicts import copied
from seamark._storage.disk import rollback, shares
from seamark._storage.disk.formats import Destination, Format, choose_format
from seamark._storage.disk.giving_way import rotate, write_within_room
from seamark._storage.disk.last_with_files import LastWithFiles
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import StateReader, newest_step
from seamark._storage.disk.state_directory import StateDirectory
from seamark._storage.interface import Found, OutputSender, Storage, Template
from seamark._storage.last_save_outputs import head_start, note_unsent, without_files
from seamark._storage.memory import packing
from seamark._storage.memory.description import fingerprints_of
from seamark._storage.memory.index import SnapshotView
from seamark._storage.memory.retention import Version
from seamark._storage.save_order import PROMISED, SaveNotes
from seamark._torch import nccl
from seamark._torch.background import Background
from seamark._torch.group import gather, hand_out, on_all_ranks, own_rank, totals
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import report_found, report_save, tell_user
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.stops import fence
from seamark._worker.stops.preemption import has_sigterm

PROBE_BYTES = 32 << 20
OUT_OF_TIME = "their upload has not ended in time"

_writers: dict[int, Background[None]] = {}
"""The checkpoint writer thread, by process id. It outlives in-process restarts, so writes never overlap."""
_postponed: dict[int, Callable[[], str]] = {}
"""The write that `DiskStorage.postpone` has prepared, by process id."""


class _Source(NamedTuple):
    """A state to save, which is in a snapshot or in the script's objects.

    Attributes:
        select: returns the objects with these names.
        share: returns this rank's share of a divided checkpoint. It may be collective.
    """

    step: int
    fingerprints: dict[str, Fingerprint]
    select: Callable[[Collection[str]], PackedState]
    guard: SaveGuard | None
    share: Callable[[str], shares.RankShare]

    @classmethod
    def of(cls, step: int, snapshot: SnapshotView) -> _Source:
        return cls(
            step, snapshot.fingerprints(), snapshot.select, snapshot, lambda _: shares.share_of_snapshot(snapshot)
        )


class DiskStorage(Storage):
    """Reads and writes the checkpoints of one run.

    Args:
        directory: the checkpoint directory.
        call: used to defer a restart during critical sections.
        shards: each rank's coordinates in the device mesh.
        memory: the run's host memory, if available.

    Attributes:
        began, ended: when the most recent save started, and when a rank was last known to be writing it. After a
            restart, only rank 0 knows this.
        destination: decides the format of the checkpoints. By default they are plain.
        kept: the number of saves that are kept. The disk needs room for one more.
        has_left_out: whether `read` skipped an incomplete checkpoint.
        wanted_step: if set, `read` rolls back to this step.
        has_gone_back: whether a read has rolled back and `confirm_rollback` is still pending.
        outputs: if set, the script's files are stored with each checkpoint.
        reports: whether the coordinator is told of each write, as of a checkpoint from which a job can resume.
    """

    def __init__(
        self, directory: StateDirectory, call: Call, shards: Sequence[Shard], memory: HostMemory | None
    ) -> None:
        self._directory, self._call, self._shards, self._rank = directory, call, shards, own_rank()
        if os.getpid() not in _writers:
            # Starting a thread takes locks of Python's own, which the interrupt of a restart would leave locked.
            with call.fence.atomic():
                _writers[os.getpid()] = Background("seamark-disk", can_wait=True)
        self._writer = _writers[os.getpid()]
        self._notes = SaveNotes(memory, self._rank)
        self._parts: Sequence[Shard] = ()
        """Each rank's part in the most recent checkpoint."""
        self._last = (-1, "")
        """The step that this rank wrote last, and the error message if that write failed."""
        self._complete: int | None = None
        """The newest step that is known to have all its parts."""
        self._incomplete: tuple[Shard, int] | None = None
        """A part that the next write removes, because another part of its step has failed."""
        self._unreported: int | None = None
        """The step of the snapshot that this rank writes."""
        self.kept, self.has_left_out, self.is_in_store = directory.kept, False, directory.has_manifests
        self.destination = Destination(directory.has_manifests, wants_plain=True)
        self._is_divided = False
        self.wanted_step: int | None = None
        self.has_gone_back = False
        self.outputs: OutputSender | None = None
        self.reports = True
        self._memory = memory
        self._files_error = ""
        """Why the script's files are not stored with the checkpoint that is being written."""
        self._last_with_files = LastWithFiles()
        self._defers_report = False
        """Whether the report of this rank's part waits for the rest of those files."""
        self._written_attempt = ""
        self._attempt = ""
        """The id that all ranks have for the most recent checkpoint."""
        # The time is in the host's memory, so that a job with frequent faults saves too.
        self._clock = memory.area("last save") if memory and self._rank == 0 else None
        self.began = self.ended = float((self._clock and self._clock.read_header()) or time.monotonic())
        self._keep_time()

    @property
    def last_seconds(self) -> float:
        """How long the most recent save has taken so far; 0 before the first."""
        return max(0.0, self.ended - self.began)

    def beside[S: DiskStorage](self, kind: Callable[[StateDirectory, Call, Sequence[Shard]], S]) -> S:
        """Returns a storage of another ``kind`` for the same directory, ranks and format."""
        storage = kind(self._directory, self._call, self._shards)
        storage.destination = self.destination
        return storage

    def note_writing(self) -> None:
        """Notes that a rank is still writing the most recent checkpoint."""
        self.ended = time.monotonic()

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Counts the whole block as the most recent save."""
        began = time.monotonic()
        yield
        self.began, self.ended = began, time.monotonic()

    def read(self, template: Template) -> Found | None:
        """Loads this rank's state from the latest complete checkpoint, or from ``wanted_step``.

        Raises `MissingPart` if more is missing than an interrupted save can explain.
        """
        self._directory.look_together()
        if self._rank == 0:
            # The job may be stopped before it saves anything, and then says what an earlier run has saved.
            report_found(self._directory.path, newest_step(self._directory))
        reader = StateReader(self._directory, list(self._shards))
        found = (
            None
            if self.wanted_step is None
            else rollback.roll_back(self._directory, reader, template, self.wanted_step)
        )
        self.has_gone_back = found is not None
        found = found or reader.read_newest(template, is_new_job=not self._call.restarts)
        self.has_left_out = bool(reader.left_out)
        self._complete = found.step if found and not found.is_emergency else None
        self._notes.on_disk(found.step if found else 0)
        if self._rank == 0 and self._directory.snapshot_steps():
            # Only now are the other hosts' files known, and the checksums verified.
            report_found(self._directory.path, found.step if found else None)
        return found

    def read_earlier(self, template: Template, steps: range) -> Found | None:
        """Rolls back to the latest checkpoint among ``steps``."""
        if self.has_gone_back:
            return None
        (directory := self._directory).look_together()
        saved = directory.all_steps()
        reader = StateReader(directory, list(self._shards))
        for step in sorted(set().union(*gather(saved)), reverse=True):
            if step in steps and (found := reader.read_newest(template, only=step)):
                self.has_gone_back, self.wanted_step = True, None
                self._complete = None if found.is_emergency else step
                self._notes.on_disk(step)
                return found
        return None

    def confirm_rollback(self, step: int) -> None:
        """Removes the checkpoints later than the step that a read has rolled back to."""
        self.has_gone_back = False
        rollback.drop_later(self._directory, step, keeps_all=self.wanted_step is not None)
        if self.wanted_step is not None:
            rollback.record(self._directory, step)
        report_found(self._directory.path, step)

    def write(self, step: int, state: PackedState) -> str:
        """Writes a checkpoint synchronously. Returns an error message, or an empty string.

        Raises an InvalidStateError if NCCL has failed on any rank, since that rank may have sent corrupt values.
        """
        self._writer.result()
        write = self._prepare(self._source_of(step, state), None)
        hurries = self.outputs is not None and any(gather(has_sigterm()))
        self._files_error = self._send_outputs_together(step, head_start(), hurries=hurries)
        is_cut_short = self._files_error == OUT_OF_TIME
        if write:
            self._defers_report = is_cut_short
            write()
        error = next(filter(None, gather(self._last[1] if write else "")), "")
        if is_cut_short and not error:
            self._files_error = self._send_outputs_together(step, SAVE_TIMEOUT.read() / 2, hurries=hurries)
        if write and is_cut_short:
            self._defers_report = False
            self._report_write(step)
        if error:
            return error
        if not self._files_error:
            self._tidy_after(step)
            return ""
        # The earlier checkpoints stay, because a new machine needs them.
        self._notes.on_disk(step)
        self._note_unsent(step)
        return without_files(self._files_error)

    def _source_of(self, step: int, state: PackedState) -> _Source:
        """Checksums a state that is in the script's objects. Collective."""
        # This waits for the GPU, so an abort that has changed these tensors is known afterwards.
        contents = (packed := packing.Packed(state)).contents()
        if any(gather(nccl.has_failed())):
            raise fence.InvalidStateError(
                f"step {step} is not saved: an NCCL collective has failed or timed out, which leaves wrong values in "
                "tensors. A restart continues from an earlier state"
            )

        def share(attempt: str) -> shares.RankShare:
            version = Version(step, attempt, len(self._shards))
            return shares.share_of_state(packed, contents, version, self._shards)

        fingerprints = fingerprints_of(packed.entries(contents, []))
        return _Source(step, fingerprints, lambda names: {name: state[name] for name in names}, fence.current, share)

    def _tidy_after(self, step: int) -> None:
        """Removes the checkpoints that the complete one of ``step`` replaces."""
        self._notes.on_disk(step)
        self._drop_snapshots(step, has_files=not self._files_error)
        if self._rank == 0:
            with contextlib.suppress(OSError), writing():
                rotate(self._directory, step)

    def _drop_snapshots(self, complete: int, *, has_files: bool) -> None:
        """Removes the emergency checkpoints and the mark that a new machine needs until ``complete`` has its files."""
        if has_files:
            self._directory.drop_snapshots(complete)
            # Only the writers have waited for the files of all hosts.
            if self.outputs and self._parts and self._is_writer():
                with writing():
                    self._last_with_files.release(self._directory)

    def let_last_save_pass(self) -> None:
        """Waits for the emergency checkpoint writer if all ranks received SIGTERM.

        A checkpoint of a later step then gets only the remaining time. This method is collective.
        """
        if on_all_ranks(has_sigterm()):
            with self._call.saving():
                self._notes.wait_for_writer()

    def announce_last_snapshot(self, step: int = PROMISED) -> None:
        """Has the emergency checkpoint writer wait briefly for the snapshot that the ranks take after SIGTERM.

        Call it once without ``step``, and again when that is known.
        """
        self._notes.hand_over(step)

    def leave_to_last_save(self, step: int) -> str | None:
        """Leaves the snapshot of ``step`` to the emergency checkpoint writers, so that it is written only once.

        Returns:
            Why the step is not saved, or an empty text. None if the ranks have to write it themselves.
        """
        self._notes.hand_over(step)
        with self._call.saving():
            if not on_all_ranks(self._notes.has_writer()):
                return None
            with writing():
                own = self._notes.wait_for_result(step)
            error = next(filter(None, gather(own)), "")
        # Unlike the writer, the ranks can make room on a full disk.
        if error:
            return error if self._directory.has_manifests else None
        return self.send_last_outputs(step)

    def send_last_outputs(self, step: int) -> str:
        """Sends all hosts' files for the last step before SIGTERM ends the ranks. Returns any error. Collective."""
        with self._call.saving():
            return without_files(self._send_outputs_together(step, SAVE_TIMEOUT.read() / 2, hurries=True))

    def measure_speed(self, share: int) -> None:
        """Warns if an emergency checkpoint would exceed the save timeout.

        All ranks write a probe concurrently, to match the load of a real save.
        """

        def measure() -> None:
            with contextlib.suppress(OSError), writing():
                needed = self._directory.seconds_for(PROBE_BYTES) * share / PROBE_BYTES
                if self._rank == 0 and needed > (limit := SAVE_TIMEOUT.read()):
                    tell_user(
                        f"at its measured speed, {self._directory.path} needs about {needed:.0f} s for the state, but "
                        f"a job that is stopped has {limit:g} s to save: raise {SAVE_TIMEOUT}, or use a faster disk"
                    )

        if share >= PROBE_BYTES and not self.is_busy():
            self._unreported = None
            self._writer.start(measure)

    def postpone(self, step: int, snapshot: SnapshotView) -> None:
        """Prepares the final checkpoint, so that `write_postponed` can write it later without the other ranks."""
        if part := self._prepare(_Source.of(step, snapshot), None):
            # Until then the script may change its working directory, or remove its output.
            self._directory = directory = open_directory(urls.absolute(self._directory.path), self.kept)
            directory.add(())

        def write() -> str:
            self._files_error = self._send_outputs(step, head_start(), hurries=False)
            if not part or not (self._directory.has_manifests or os.path.exists(self._directory.path)):
                return ""
            part()
            return self._last[1]

        if part or self.outputs:
            _postponed[os.getpid()] = write

    def _send_outputs(self, step: int, seconds: float, *, hurries: bool) -> str:
        """Sends this host's outputs for a checkpoint that is written synchronously, and returns the error, if any.

        After SIGTERM, that may take ``seconds``. The emergency checkpoint writer sends the rest.
        """
        if self.outputs is None:
            return ""
        self._writer.result()
        end = time.monotonic() + seconds

        def is_cancelled() -> bool:
            return (hurries or has_sigterm()) and time.monotonic() > end

        with writing():
            error = self.outputs.send(step, is_cancelled, hurries=hurries or has_sigterm())
        return OUT_OF_TIME if error and is_cancelled() else error

    def _note_unsent(self, step: int) -> None:
        if self._files_error and self._memory:
            note_unsent(self._memory, step)

    def _send_outputs_together(self, step: int, seconds: float, *, hurries: bool) -> str:
        """Calls `_send_outputs` on all ranks, and returns the error of any."""
        if self.outputs is None:
            return ""
        errors = gather(self._send_outputs(step, seconds, hurries=hurries))
        return OUT_OF_TIME if OUT_OF_TIME in errors else max(errors)

    # --- in the background ---------------------------------------------------------------------------------

    def prepare_snapshot(self, step: int, snapshot: SnapshotView, group: Any) -> Callable[[], None] | None:
        """Returns the function that saves a snapshot as a checkpoint, or None if this rank has nothing to write.

        No other write may be in progress. The ranks communicate in ``group``.
        """
        part, outputs = self._prepare(_Source.of(step, snapshot), group), self.outputs
        streaming = self._directory.streaming

        def is_cancelled() -> bool:
            return streaming.is_cancelled

        def write() -> None:
            # The state is written even if its files fail, because a machine that stays can resume from it.
            if outputs:
                with writing():
                    error = outputs.send(step, is_cancelled)
                self._files_error = outputs.meet(self._attempt, error, is_cancelled, waits=part is not None)
                self._note_unsent(step)
            if part:
                part()

        if not (part or (outputs and outputs.leads)):
            return None
        self._unreported = step
        return write

    def begin_writes(self, *writes: Callable[[], None] | None) -> None:
        """Starts results of `prepare_snapshot` in the background, one after the other."""

        def write_all() -> None:
            for write in filter(None, writes):
                write()
                self._unreported = None

        if any(writes):
            self._writer.start(write_all)

    def begin_copy(self, step: int, state: Callable[[], PackedState], parts: Sequence[Shard]) -> None:
        """Starts a background checkpoint of a state whose parts are already known.

        Each writing rank waits for its previous write and then copies the state. Without memory for that, the write
        blocks.
        """
        self._writer.result()
        if not self._divide(parts, None):
            return
        live = state()
        # Each of the host's ranks may make a copy now.
        copies = min(len(set(parts)), int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        if copies * shares.bytes_in_file(live) > free_bytes() // 2:
            self._write_part(step, lambda: live, fence.current)
            return
        copy = copied(live)
        self._writer.start(lambda: self._write_part(step, lambda: copy, None))
        self._writer.hold_exit()

    def cancel(self) -> None:
        """Cancels this rank's write after the current chunk, leaving no file behind."""
        self._directory.streaming.is_cancelled = True
        self._writer.result()
        self._directory.streaming.is_cancelled = False

    def is_busy(self) -> bool:
        """Returns whether this rank has a write in progress, possibly from before an in-process restart."""
        return self._writer.is_busy

    def report_if_slower(self, seconds: float) -> None:
        """Reports a problem, once, if this rank's background write has been running for more than ``seconds``."""
        if self.is_busy() and self._unreported is not None and time.monotonic() - self.began > seconds:
            problem = self._directory.path, self._unreported, f"its write has not ended within {seconds:g} s"
            self._unreported = None
            with self._call.fence.atomic():
                threading.Thread(target=report_save, args=problem, name="seamark-report", daemon=True).start()

    def why_missing(self, step: int, parts: Sequence[Shard], attempt: str | None) -> str:
        """Waits for the pending write. Returns why a part of ``step`` is not saved, or an empty string if all are."""
        self._writer.result()
        parts, why = self._parts or parts, ""
        if parts.index(part := parts[self._rank]) == self._rank:
            try:
                with writing():
                    self._directory.verify(part, step)
                    if part and (self._directory.read_metadata(part, step) or {}).get("attempt") != attempt:
                        why = (
                            self._last[1] or f"step {step} in {self._directory.path} was written by a different attempt"
                        )
            except (CheckpointError, OSError) as error:
                why = self._last[1] or text_of(error)
        why = next(filter(None, gather(why)), "")
        if not why:
            self._tidy_after(step)
        return why

    # --- the parts -----------------------------------------------------------------------------------------

    def _prepare(self, source: _Source, group: Any) -> Callable[[], None] | None:
        """Chooses the format with all ranks. Returns a function that writes this rank's part, if it has one."""
        size = sum(each.size for each in source.fingerprints.values())
        has_large, attempt = totals([size >= packing.LARGE_STATE, 0 if self._rank else secrets.randbits(63)], group)
        self._attempt = f"{attempt:016x}"
        if choose_format(self.destination, is_large=bool(has_large)) is Format.PLAIN:
            # Only rank 0 gets all fingerprints, which show whether tensors would be stored twice.
            if_repeated = choose_format(self.destination, is_large=bool(has_large), repeats_tensors=True)
            may_divide = if_repeated is Format.DIVIDED
            rule = functools.partial(
                shares.plain_parts, shards=self._shards, may_divide=may_divide, shares_storage=not self.is_in_store
            )
            if part := hand_out(source.fingerprints, rule, group):
                return self._prepare_part(source, part.layout, part.writers, group)
        share = source.share(self._attempt)
        (total,) = totals([share.description.size], group)
        self._divide([(rank,) for rank in range(len(self._shards))], group, is_divided=True)
        return lambda: self._write_share(share, total)

    def _prepare_part(
        self, source: _Source, layout: Layout, writers: dict[str, Fingerprint], group: Any
    ) -> Callable[[], None] | None:
        """Gathers the objects that differ by rank on the writer of each part, whose fingerprints are ``writers``."""
        own, attempt = source.fingerprints, self._attempt
        objects = shares.without_writers_tensors(source.select(layout.by_rank & own.keys()), own, writers)
        is_writer = layout.parts.index(layout.parts[self._rank]) == self._rank
        rule = functools.partial(shares.for_writers, parts=layout.parts)
        small = {self._rank: objects} | hand_out(None if is_writer else objects, rule, group)
        if not self._divide(layout.parts, group):
            return None

        def state_of_part() -> PackedState:
            state = source.select(own)
            by_rank = {rank: shares.with_writers_tensors(sent, state, own) for rank, sent in small.items()}
            return state | entries(by_rank=by_rank, differing=layout.differing, attempt=attempt)

        return lambda: self._write_part(source.step, state_of_part, source.guard)

    def _divide(self, parts: Sequence[Shard], group: Any, *, is_divided: bool = False) -> bool:
        """Sets the parts of the next checkpoint, and returns whether this rank writes one.

        The previous write must have finished.
        """
        results = gather(self._last, group) if len(set(self._parts)) > 1 else [self._last]
        if self._parts and self._is_writer():
            step = self._last[0]
            if not any(error for other, error in results if other == step):
                self._complete = step
                self._notes.on_disk(step)
            elif self._complete == step:
                self._complete = None
            if self._complete != step and len(results) > 1 and not self._is_divided:
                # The parts of a step that is not complete would push the complete steps out.
                self._incomplete = self._parts[self._rank], step
        self._parts, self._is_divided, self.began = parts, is_divided, time.monotonic()
        self.ended = self.began
        return self._is_writer()

    def _is_writer(self) -> bool:
        return self._parts.index(self._parts[self._rank]) == self._rank

    def _write_part(self, step: int, state_of_part: Callable[[], PackedState], guard: SaveGuard | None) -> None:
        """Writes this rank's part of a plain checkpoint."""
        parts = list(self._parts)

        def write() -> str:
            if self._complete is not None and self._rank == 0:
                self._directory.drop_other_parts(parts, self._complete)
            state = state_of_part() | entries(parts=parts)
            self._replace(parts[self._rank], step, state, guard)
            return metadata(state).get("attempt") or ""

        self._write(step, write)

    def _write_share(self, share: shares.RankShare, total: int) -> None:
        """Writes this rank's share of a divided checkpoint of ``total`` bytes."""
        directory, version = self._directory, share.description.version

        def write() -> str:
            if self._rank == 0:
                directory.drop_unfinished(version, self._complete)
            write_within_room(
                directory,
                version.step,
                total,
                self._complete,
                lambda: directory.write_share(share.description, share.pieces(), share.guard),
            )
            # Only the rank that finishes last sees all shares.
            if not directory.has_manifests and version.step in directory.divided_steps():
                with contextlib.suppress(OSError):
                    rotate(directory, version.step)
            return version.attempt

        self._write(version.step, write)

    def _write(self, step: int, write: Callable[[], str]) -> None:
        """Tidies up after the last checkpoint, calls ``write``, which returns the attempt, and reports the result."""
        self._written_attempt = ""
        try:
            with writing():
                if self._incomplete:
                    with contextlib.suppress(OSError):
                        self._directory.drop(*self._incomplete)
                    self._incomplete = None
                last = self._last_with_files
                if self._complete is not None:
                    self._drop_snapshots(self._complete, has_files=not self.outputs or self._complete == last.sent_step)
                if self._files_error:
                    last.keep(self._directory, self._complete)
                else:
                    last.sent_step = step
                if self._complete is not None and self._rank == 0:
                    if hours := KEEP_HOURS.read():
                        self._directory.pin_if_due(self._complete, hours)
                    with contextlib.suppress(OSError):
                        rotate(self._directory, self._complete)
                self._written_attempt = write()
            self._last, self.ended = (step, ""), time.monotonic()
            self._keep_time()
        except Exception as error:  # a thread in the background has no caller that could report it
            self._last, self.ended = (step, text_of(error)), time.monotonic()
            if self._directory.streaming.is_cancelled:
                return
        # A later write replaces the one whose upload was cancelled.
        is_replaced = self._files_error and self._directory.streaming.is_cancelled
        if not self._defers_report and not is_replaced:
            self._report_write(step)

    def _report_write(self, step: int) -> None:
        if not self.reports:
            return
        known = sorted(set(self._parts))
        part = known.index(self._parts[self._rank])
        failure = self._last[1] or without_files(self._files_error) or self._directory.store.doubt
        report_save(self._directory.path, step, failure, part=part, parts=len(known), attempt=self._written_attempt)

    def _replace(self, part: Shard, step: int, state: PackedState, guard: SaveGuard | None) -> None:
        """Writes a part, replacing one from another attempt. Does nothing if the same attempt already wrote it."""
        own, earlier = metadata(state), None
        if "attempt" in own:
            with contextlib.suppress(CheckpointError):
                self._directory.verify(part, step)
                earlier = self._directory.read_metadata(part, step)
        if earlier and "parts" in earlier:
            if earlier.get("attempt") == own["attempt"]:
                return
            self._directory.drop(part, step)
        write = functools.partial(self._directory.write, part, step, state, guard, self._complete)
        # If each host has its own disk, a directory has only that host's parts.
        parts = max(1, len(self._directory.parts()) - 1) if part and not self.is_in_store else 1
        write_within_room(self._directory, step, parts * shares.bytes_in_file(state), self._complete, write)

    def _keep_time(self) -> None:
        if self._clock:
            with contextlib.suppress(OSError):
                self._clock.write_header(b"%f" % self.ended)


def wait_for_writes() -> bool:
    """Waits for this process's background checkpoint write to finish, and returns whether there was one."""
    if (writer := _writers.get(os.getpid())) is None:
        return False
    was_busy = writer.is_busy
    writer.result()
    return was_busy


def write_postponed() -> str:
    """Writes the checkpoint that `DiskStorage.postpone` prepared in this process, if any. Returns the error, if any."""
    write = _postponed.pop(os.getpid(), None)
    return write() if write else ""
