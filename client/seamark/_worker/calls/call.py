"""The interface through which a run reports to its worker. ``CallWrapper`` adds the methods that only scripts use."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from seamark._worker.activity.progress import KeptSnapshots, Phase, ProgressPage
from seamark._worker.activity.progress_signs import signs_of
from seamark._worker.stops.fence import Fence
from seamark._worker.stops.interrupt import Interrupter

_calls = itertools.count()


class KeptState(Protocol):
    """A training state that stays in the process through a restart."""

    step: int

    @property
    def is_in_step(self) -> bool:
        """Whether a step has begun and is not committed yet."""

    def close_loaders(self) -> None:
        """Releases the interrupted function's data loaders, since the restarted function creates new ones."""


class Call:
    """One call of a training function, including its restarts. It reports the function's progress to the agent."""

    iteration: int
    ping: Callable[[], None]

    def __init__(self, interrupter: Interrupter, page: ProgressPage) -> None:
        self._interrupter = interrupter
        self._page = page
        self._number = next(_calls)
        """How many wrapped calls of the script came before this one."""
        self._signs = signs_of(page)
        self._signs.begin(self._number)
        self.restarts = 0
        """How often the job has begun this call before."""
        self._trainings = (-1, 0)
        """An iteration, and how often the function has called ``live`` in it."""
        self.fence = Fence(interrupter, 0)
        """Keeps the results of this iteration's aborted collectives from being saved."""
        self.kept_live: KeptState | None = None
        """The training state of the last iteration, if this process has one."""
        self.stamps: dict[str, float] = {}
        """When the phases of the last restart ended, by the names in ``Stamps``."""
        self.training = 0
        """The index of the job's latest ``track`` or ``live`` run. Each run counts its steps from 0."""
        self.repeated_steps = -1
        """The committed steps that the ranks repeat after the last fault; -1: not known."""
        self.state_source = ""
        """Where the state has come from after the last fault: "ranks", "memory", "other host", "disk" or "new"."""
        self.restored_step = -1
        """The number of completed steps in the restored state; -1 if unknown."""
        self.stepped_at: float | None = None
        """When a rank on this host last completed a step before the latest failure; None if unknown."""

    def forget_restore(self) -> None:
        """Clears the information about the last restore, since a new iteration may not start a run."""
        self.repeated_steps, self.state_source, self.restored_step, self.stepped_at = -1, "", -1, None

    def restore_report(self, stamps: Mapping[str, float]) -> dict[str, Any]:
        """Returns the ``Stamps`` fields for a restart: the times in ``stamps``, plus details of the restore."""
        restore = {"repeated_steps": self.repeated_steps, "state_source": self.state_source, "step": self.restored_step}
        if self.stepped_at is not None and "first_step" in stamps:
            return {**stamps, **restore, "pause": max(0.0, stamps["first_step"] - self.stepped_at)}
        return {**stamps, **restore}

    def stamp(self, phase: str) -> None:
        """Notes that a phase of the restart has ended now."""
        self.stamps[phase] = time.monotonic()

    def next_place(self) -> tuple[int, int]:
        """Returns the position of a new run in the script: the wrapped call's index, and the run's index within it."""
        earlier = self._trainings[1] if self._trainings[0] == self.iteration else 0
        self._trainings = self.iteration, earlier + 1
        return self._number, earlier

    def begin_training(self, number: int) -> None:
        """Records that subsequent steps belong to run ``number``."""
        self.training, self._page.step, self._page.snapshots = number, 0, None

    def show_snapshots(self, kept: KeptSnapshots) -> None:
        """Publishes rank 0's snapshot status, so that ``seamark status`` can show what a failure would lose."""
        self._page.snapshots = kept

    def committed(self, step: int) -> None:
        """Counts a committed step as progress, as a checkpoint does."""
        self.finished(step)
        self.saved(step)

    def finished(self, step: int) -> None:
        """Reports that ``step`` steps are complete, although a failure may still roll back the latest ones."""
        self._page.step = step
        self.ping()

    @property
    def finished_steps(self) -> int:
        """The latest step that `finished` has reported for the present run; 0 if it has reported none."""
        return self._page.step

    def saved(self, step: int) -> None:
        """Reports that the state of ``step`` is saved, which counts as progress of the job."""
        self._page.training = self.training
        self._page.saved(step)

    @property
    def is_given_up(self) -> bool:
        """Whether a failure has aborted this iteration, so that the function will be interrupted."""
        return self._interrupter.aborted(self.iteration)

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Defer restarts until the end of this block, for example while you write a file.

        The block can't be entered once a failure has aborted the iteration. With NCCL, entering it first synchronizes
        with the GPU. If a failure hits a collective inside the block, the block is interrupted.
        """
        with self.fence.atomic():
            yield
            # In the block, because an interrupt may wait for its end.
            self._page.has_saved = True
        self._signs.saved()

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Count this block as checkpoint time in ``seamark report``. Use it if you save checkpoints without Seamark."""
        with self._page.saving():
            yield
        self._signs.saved()

    @contextmanager
    def disable_hang_protection(self) -> Iterator[None]:
        """Suspend all timeouts in this block, for example while a model compiles or a large checkpoint is written."""
        phase = self._page.phase
        self._page.enter(Phase.OUTSIDE)
        try:
            yield
        finally:
            self._page.enter(phase)
