"""Times a rank's steps, hooks and snapshots for `Pacing`, and preserves the measurements across restarts."""

from __future__ import annotations

import contextlib
import math
import os
import pickle
from collections import deque
from collections.abc import Iterator
from time import perf_counter
from typing import Any

import torch

from seamark._base.job_settings import MAX_INTERVAL, Overhead
from seamark._engine.pacing import LONG_STEP, Failures, Pacing, Stretch
from seamark._storage.host_plan import Wishes
from seamark._torch import gpu
from seamark._torch.group import own_rank, seconds_of_own_groups
from seamark._worker.activity.steps import STEPS
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.stops.drill_stage import follows_drill


class Stopwatch:
    """Times one snapshot.

    On a GPU it records events on the training stream, so waiting for already queued kernels does not count.
    """

    def __init__(self) -> None:
        self._gpu = gpu.own()
        self._marks: list[Any] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Times a block in which the training loop works on, or waits for, the snapshot."""
        began = self._mark()
        yield
        self._marks.append((began, self._mark()))

    def _mark(self) -> Any:
        if self._gpu is None:
            return perf_counter()
        with torch.cuda.device(self._gpu):
            return torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True))

    def seconds(self) -> float | None:
        """Returns the total measured time, or None if the CUDA events have not completed yet."""
        if self._gpu is None:
            return float(sum(ended - began for began, ended in self._marks))
        with torch.cuda.device(self._gpu):
            if not all(event.query() for pair in self._marks for event in pair):
                return None
            return float(sum(began.elapsed_time(ended) for began, ended in self._marks) / 1_000)


class StepClock:
    """Collects step and snapshot timings for one run during one attempt.

    Attributes:
        watches: the stopwatches of snapshots whose duration has not been read yet.
    """

    def __init__(self, share: Overhead, memory: HostMemory | None, save_every: float | None = math.inf) -> None:
        if not (share == "auto" if isinstance(share, str) else share is None or share > 0):
            raise ValueError(
                f'max_overhead must be a fraction of the time (such as 0.02), "auto" or None, not {share!r}'
            )
        self._area = area = memory.area(f"pacing {own_rank()}") if memory else None
        header = area.read_header() if area else b""
        self.pacing: Pacing = pickle.loads(header) if header else Pacing(share)
        self.pacing.wishes = Wishes(share, save_every, MAX_INTERVAL.read())
        self.watches: deque[Stopwatch] = deque()
        self._in_snapshot = 0.0
        self._lacks_core = len(os.sched_getaffinity(0)) <= int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        """Whether there is no spare CPU core, so that Seamark's threads compete with the ranks."""
        self._last_vote: tuple[int, float, float] | None = None

    def count_restart(self, saved: tuple[Any, ...], source: str) -> None:
        """Counts the failure before this attempt, if there was one. ``saved`` is ``Metadata.failures``."""
        if (known := max(self.pacing.failures, Failures(*saved))) != Failures():
            self.pacing.failures = known if follows_drill() else known.after_restart(source)
            self.keep()

    def before_step(self, step: int, seconds: float) -> bool:
        """Records the previous step, which took ``seconds``. Returns whether the script saved a checkpoint in it."""
        has_saved, STEPS.has_saved = STEPS.has_saved, False
        if self._last_vote and (has_saved or seconds >= LONG_STEP):
            in_snapshot = self._in_snapshot if self._last_vote[0] == step - 1 else 0.0
            self.pacing.add_event(step - 1, seconds - in_snapshot, has_saved=has_saved)
        return has_saved

    def before_vote(self, step: int, batches_left: int | None) -> None:
        """Tells `pacing` what has happened since the last vote."""
        while self.watches and (cost := self.watches[0].seconds()) is not None:
            self.watches.popleft()
            self.pacing.add_cost(cost)
        in_threads = seconds_of_own_groups() if self._lacks_core and not self.pacing.is_reported else 0.0
        before, self._last_vote = self._last_vote, (now := (step, perf_counter(), STEPS.hook_seconds + in_threads))
        if before and step > before[0]:
            seconds, in_hooks = (max(0.0, now[at] - before[at] - self._in_snapshot) for at in (1, 2))
            self.pacing.add_stretch(step, Stretch(step - before[0], seconds, in_hooks), batches_left)
        self._in_snapshot = 0.0

    @contextlib.contextmanager
    def blocked(self, watch: Stopwatch) -> Iterator[None]:
        """Times a part of a snapshot that runs between two steps."""
        with self.paused(), watch.running():
            yield

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Leaves the block's time out of the training time."""
        began = perf_counter()
        yield
        self._in_snapshot += perf_counter() - began

    def keep(self) -> None:
        """Writes `pacing` to the host's memory. If that is full, the next attempt measures again."""
        with contextlib.suppress(OSError):
            if self._area:
                self._area.write_header(pickle.dumps(self.pacing))
