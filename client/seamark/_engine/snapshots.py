"""The snapshot of each step: whether there is time for it, whether the state is good, and the vote of all ranks.

The loop only waits for the copy to begin. A thread then holds the vote, whose result is needed a step later.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping

from seamark._engine.bad_steps.guard import StateCheck, StepGuard
from seamark._state.loop_state import LoopState
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.memory.limits import Allowance
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._storage.memory.packing import Packed
from seamark._storage.memory.retention import Vote
from seamark._torch import nccl
from seamark._torch.background import Background
from seamark._torch.group import totals, world_size
from seamark._worker.call import Call
from seamark._worker.notices import tell_user

log = logging.getLogger("seamark.snapshots")


class Snapshots:
    """Those of one training, in one attempt. All ranks call all methods together, but for `before_update`.

    Args:
        call: can delay a restart.
        memory: gets them.
        disk: gets those for which a rank votes with ``disk_is_due``.
        guard: checks each state before it is kept.
        max_overhead: the share of the training's time that they may take; None for no limit.

    Attributes:
        names_its_cost: whether the user is told when some are left out.
    """

    def __init__(
        self, call: Call, memory: MemoryStorage, disk: DiskStorage | None, guard: StepGuard, max_overhead: float | None
    ) -> None:
        if max_overhead is not None and not max_overhead > 0:
            raise ValueError(f"max_overhead is a share of the time, such as 0.02, or None; not {max_overhead!r}")
        self._call, self._memory, self._disk, self._guard = call, memory, disk, guard
        self._max_overhead, self._allowance = max_overhead, Allowance(max_overhead)
        self._voting: Background[Vote] | None = None
        self._last = (0.0, 0.0)
        """When the last step began, and the processor time of the snapshot before it."""
        self.names_its_cost = True

    def last_vote(self) -> Vote:
        """Waits for the vote on the last step. Raises `BadStep` or `RestartAbort` if that step was bad."""
        vote = self._voting.result() if self._voting else None
        self._guard.raise_if_refused()
        return vote or Vote()

    def check(self, step: int) -> None:
        """Raises as `last_vote` if the present state is bad."""
        self.last_vote()
        if check := self._guard.begin_check(step):
            if self._guard.compares:
                check.compute_checksums()
            vote = Vote(*totals(self._guard.vote(check, Vote())))
            self._guard.judge(check, vote, None, self._memory.is_invalid, drop=lambda: None)
            self._guard.raise_if_refused()

    def take(self, step: int, state: LoopState | None, own: Vote) -> None:
        """Takes a snapshot, unless it would cost too much.

        Args:
            step: the next step.
            state: None if the training could not go on from this moment. The ranks vote nevertheless.
            own: what the loop has to tell the other ranks.
        """
        memory = self._memory
        if self._voting is None:
            memory.open(step)
            with self._call.fence.atomic():
                self._voting = Background("seamark-snapshots")
        last = self.last_vote()
        self._count_time()
        is_for_memory = memory.outlives and (not last.too_costly or self._guard.needs(step))
        is_for_disk = last.disk_is_due and not last.writing and not memory.kept.writing
        began, processor_time, groups = time.monotonic(), time.thread_time(), len(nccl.groups())
        memory.copy = None
        check, numbers = self._begin_copy(step, state, own) if is_for_memory or is_for_disk else (None, {})
        if not self._is_overlapped():
            self._publish(check, numbers)
        self._last = began, time.thread_time() - processor_time
        own = own._replace(too_costly=self._allowance.is_used_up)
        is_bad = check is not None and self._guard.knows_of_bad(check)
        self._voting.start(lambda: self._vote(step, own, check, numbers, groups))
        if is_bad:
            # So the script makes no step with these weights.
            self.last_vote()

    def take_now(self, step: int, state: LoopState) -> None:
        """Takes a snapshot of a state that has passed `check`, whatever it costs. The last vote is then outdated."""
        self.last_vote()
        self._voting = None
        self._memory.write(step, state.for_snapshot())

    def before_update(self) -> None:
        """Waits until the GPU has copied the stable tensors. Call it before each step of an optimizer."""
        if self._memory.copy is not None:
            self._memory.copy.before_update()

    def _count_time(self) -> None:
        began, cost = self._last
        if not began:
            return
        seconds, cost = time.monotonic() - began, cost + (self._memory.copy.gpu_seconds() if self._memory.copy else 0.0)
        # The first snapshots fill new pages of memory, which later ones don't.
        self._allowance.step(seconds, cost if self._memory.copies > 2 else 0.0)
        if self._allowance.is_used_up and self._memory.copy and self._max_overhead and self.names_its_cost:
            self.names_its_cost = False
            every = math.ceil(cost / self._max_overhead / max(seconds - cost, 1e-6))
            log.warning("a snapshot takes %.1f ms, so one is taken about every %d steps", cost * 1_000, every)
            tell_user(
                f"a snapshot in each step would take more than {self._max_overhead * 100:g} % of the time, so some are "
                "left out, and a fault may repeat several steps. The rank's log has the numbers. To take all, pass "
                "max_overhead=None, or with --auto-resume set SEAMARK_MAX_OVERHEAD=none"
            )

    def _begin_copy(self, step: int, state: LoopState | None, own: Vote) -> tuple[StateCheck | None, dict[str, int]]:
        """Returns the check of the state, and the numbers that the checked tensors have in the copy."""
        packed = Packed(state.for_snapshot()) if state and self._memory.has_room else None
        check = self._guard.begin_check(step, accumulates=bool(own.accumulates))
        numbers = packed.numbers_of(check.tensors) if packed and check and self._guard.compares else {}
        self._memory.begin_copy(step, packed, state.state.stable_addresses() if state and packed else ())
        if check:
            check.release()
        return check, numbers

    def _is_overlapped(self) -> bool:
        return self._memory.copy is not None and self._memory.copy.is_overlapped

    def _publish(self, check: StateCheck | None, numbers: Mapping[str, int]) -> None:
        contents = self._memory.wait_for_copy()
        if contents is not None and (check is None or self._guard.may_keep(check)):
            if check:
                check.checksums = {name: contents[number].checksum for name, number in numbers.items()}
            self._memory.publish(contents)

    def _vote(self, step: int, own: Vote, check: StateCheck | None, numbers: Mapping[str, int], groups: int) -> Vote:
        """Runs in the background."""
        memory = self._memory
        if self._is_overlapped():
            self._publish(check, numbers)
        own = memory.vote(own)
        vote = Vote(*totals(self._guard.vote(check, own) if check else own, memory.group))
        if check and not self._guard.judge(
            check, vote, memory.group, lambda: memory.is_invalid(groups), drop=lambda: memory.drop(step)
        ):
            vote = vote._replace(missing=world_size())
        if (snapshot := memory.follow(step, vote)) and self._disk:
            self._disk.begin_snapshot(step, snapshot, memory.group)
        memory.free_unused()
        return vote
