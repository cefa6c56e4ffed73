"""Keeps a rank's trace wherever its snapshots are, and finds it again after a failure."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping

from seamark._storage import traces
from seamark._storage.traces import COPY, OWN, DamagedTrace, RankTrace, StepRecord
from seamark._torch.group import gather, own_rank, world_size
from seamark._worker.errors.suspects import SUSPECTS
from seamark._worker.host.host_memory import HostMemory

KEPT_CHECKPOINTS = 3
KEPT_ANCHORS = 2
WRITTEN_AFTER = (1, 4, 16)
"""The numbers of records after a checkpoint at which the trace is written beside it. A machine may vanish any time."""

NOTHING_REPEATED = "no recorded step is repeated"
DAMAGED = "the trace of the first pass is damaged"


class StoredTrace:
    """The places of one rank's trace.

    Args:
        run: the id that tells this run's traces from those of another run in the same directory.
        memory: the run's host memory, if it has any.
        directory: the absolute path or URL of the checkpoints; empty if there are none.

    Attributes:
        checkpoints: the steps of the latest checkpoints.
        encoded: the trace as of the latest `update`.
        anchors, is_deterministic: as in ``RankTrace``.
    """

    def __init__(self, run: str, memory: HostMemory | None, directory: str) -> None:
        self._run, self._memory, self.directory = run, memory, directory
        self._rank, self._ranks = own_rank(), world_size()
        self._area = memory.area(f"{OWN}{self._rank}") if memory else None
        self.checkpoints: deque[int] = deque(maxlen=KEPT_CHECKPOINTS)
        self._written = 0
        """The number of records after the latest checkpoint that the directory has."""
        self.encoded, self._why_not = b"", NOTHING_REPEATED
        self.anchors: tuple[int, ...] = ()
        self.is_deterministic = False

    def find(self, step: int, *, is_in_directory: bool) -> tuple[RankTrace | None, str]:
        """Returns this rank's trace, and why it may have no step to compare. Must be called on all ranks.

        Args:
            step: the step from which the run resumes.
            is_in_directory: whether to look beside the checkpoints, because this host did not have the state.
        """
        found = self._valid([self._area.read_header()] if self._area else [])
        told = gather((any(each.has_step_from(step) for each in found), self._memory and self._memory.id))
        missing = {rank for rank, (has_own, _) in enumerate(told) if not has_own}
        if missing and len({memory for _, memory in told}) > 1:
            neighbours = [rank for rank, (_, memory) in enumerate(told) if memory == told[self._rank][1]]
            offers = gather([*self._offer(missing, neighbours)])
            found += self._valid(data for offer in offers for rank, data in offer if rank == self._rank)
        if is_in_directory and self.directory and not any(each.has_step_from(step) for each in found):
            try:
                found += self._valid([traces.read_trace(self.directory, self._rank)])
            except FileNotFoundError:
                self._why_not = self._why_not if found else "no trace was saved with the checkpoint"
            except OSError as error:
                self._why_not = f"the trace can't be read ({error})"
        latest = max(found, key=lambda each: max((record.step for record in each.records), default=-1), default=None)
        if latest:
            self.checkpoints.extend(latest.checkpoints)
            self.anchors = latest.anchors
            self.is_deterministic = latest.is_deterministic
            SUSPECTS.add_simulators(latest.simulators)
        return latest, self._why_not

    def _offer(self, missing: set[int], neighbours: list[int]) -> Iterator[tuple[int, bytes]]:
        """Yields traces of the ``missing`` ranks from this host's memory. Its ranks, ``neighbours``, take turns."""
        if self._memory is None:
            return
        # A rank may run on another host than before.
        moved = {rank: data for rank, data in traces.traces_in(self._memory, OWN).items() if rank not in neighbours}
        for rank, data in (*moved.items(), *traces.traces_in(self._memory, COPY).items()):
            if rank in missing and neighbours[rank % len(neighbours)] == self._rank:
                yield rank, data

    def _valid(self, candidates: Iterable[bytes]) -> list[RankTrace]:
        found = []
        for data in filter(None, candidates):
            try:
                found.append(RankTrace.decode(data))
            except DamagedTrace:
                self._why_not = DAMAGED
        return [each for each in found if (each.run, each.ranks) == (self._run, self._ranks)]

    def update(self, records: Mapping[int, StepRecord]) -> None:
        """Replaces the trace in this host's memory."""
        trace = RankTrace(
            self._run,
            self._ranks,
            list(records.values()),
            suspects=SUSPECTS.possible,
            checkpoints=tuple(self.checkpoints),
            anchors=self.anchors,
            simulators=SUSPECTS.simulators,
            is_deterministic=self.is_deterministic,
        )
        self.encoded = trace.encode()
        # If the memory is full, no snapshot is taken either, and that is reported.
        with contextlib.suppress(OSError):
            if self._area:
                self._area.write_header(self.encoded)

    def keep_copies(self, copies: Mapping[int, bytes]) -> None:
        """Stores the traces of ranks on another host."""
        with contextlib.suppress(OSError):
            for rank, data in copies.items():
                if self._memory:
                    self._memory.area(f"{COPY}{rank}").write_header(data)

    def note_checkpoint(self, step: int) -> None:
        """Notes that the directory has, or is getting, a checkpoint of ``step``."""
        if step not in self.checkpoints:
            self.checkpoints.append(step)
            self._written = 0

    def note_anchors(self, steps: Iterable[int]) -> None:
        """Notes that the run has anchors of these steps. Earlier ones stay until these replace them."""
        self.anchors = tuple(sorted({*self.anchors, *steps})[-KEPT_ANCHORS:])

    def note_determinism(self, is_shown: bool | None) -> bool:
        """Notes a result of ``shown_determinism``, and returns whether it is news. The trace is then due again."""
        if is_shown is None or is_shown == self.is_deterministic:
            return False
        self.is_deterministic = is_shown
        self._written = 0
        return True

    def is_due(self, steps: Iterable[int]) -> bool:
        """Returns whether to call `write`, given the steps that have a record."""
        if not (self.directory and self.checkpoints):
            return False
        latest = self.checkpoints[-1]
        before, self._written = self._written, sum(step >= latest for step in steps)
        return any(before < count <= self._written for count in WRITTEN_AFTER)

    def write(self) -> None:
        """Writes the trace beside the checkpoints."""
        traces.write_traces(self.directory, {self._rank: self.encoded} if self.directory and self.encoded else {})
