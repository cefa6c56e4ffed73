"""The snapshot of each step: whether there is time for it, whether the state is good, and the vote of all ranks.

The loop only waits for the copy to begin. A thread finishes it and holds the vote, which is needed a step later.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping

from seamark._engine.bad_steps.guard import StateCheck, StepGuard
from seamark._engine.cost import summary
from seamark._engine.pacing import Pacing
from seamark._state.loop_state import LoopState
from seamark._state.plan import SnapshotPlan
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._storage.memory.packing import Packed
from seamark._storage.memory.retention import Vote
from seamark._torch import gpu, nccl
from seamark._torch.background import Background
from seamark._torch.group import own_rank, totals, world_size
from seamark._torch.hooks import before_each_update
from seamark._worker.call import Call
from seamark._worker.hook_errors import contained
from seamark._worker.notices import print_line, tell_user


class Snapshots:
    """Those of one training, in one attempt. All ranks call all methods together, but for `before_update`.

    Args:
        call: can delay a restart.
        memory: gets them.
        disk: gets those for which a rank votes with ``disk_is_due``.
        guard: checks each state before it is kept.
        pacing: says which steps get one.

    Attributes:
        voting: the thread that holds the votes.
        has_replicas: whether other ranks keep the state through a fault, so that few faults need a snapshot.
    """

    def __init__(
        self, call: Call, memory: MemoryStorage, disk: DiskStorage | None, guard: StepGuard, pacing: Pacing
    ) -> None:
        self._call, self._memory, self._disk, self._guard = call, memory, disk, guard
        self._pacing, self._plan = pacing, SnapshotPlan()
        self._is_rank_0, self._taken = own_rank() == 0, 0
        self.voting: Background[Vote] | None = None
        self.has_replicas = self._has_hooks = self._has_named_limit = False

    def last_vote(self) -> Vote:
        """Waits for the vote on the last step. Raises `BadStep` or `RestartAbort` if that step was bad."""
        vote = self.voting.result() if self.voting else None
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
        if self.voting is None:
            memory.open(step)
            with self._call.fence.atomic():
                self.voting = Background("seamark-snapshots")
        last = self.last_vote()
        self._pacing.begin_step(has_updated=not own.accumulates)
        self._name_cost()
        is_for_memory = memory.outlives and (not last.skips_next or self._guard.needs(step))
        is_wanted = is_for_memory or bool(last.disk_is_due and not last.writing and not memory.kept.writing)
        memory.copy, groups = None, len(nccl.groups())
        with self._pacing.standstill():
            check, numbers = self._begin_copy(step, state, own) if is_wanted else (None, {})
            if not self._is_overlapped():
                check = self._publish(check, numbers)
        if is_compared := bool(last.waits_next) and self._is_overlapped():
            with self._pacing.comparison():
                check = self._publish(check, numbers)
        is_left = self._is_overlapped() and not is_compared
        has_worked = memory.copy is not None or check is not None
        is_usual = (state is not None and has_worked == is_wanted) and not memory.slots.are_being_made
        following = self._pacing.count(
            is_wanted and not is_compared if is_usual else None,
            beside_step=memory.state_bytes if is_left and memory.is_large else 0,
        )
        own = own._replace(skips_next=following.skips, waits_next=following.waits)
        is_bad = check is not None and self._guard.knows_of_bad(check)

        def finish() -> Vote:
            gpu.allow_calls_during_capture()
            return self._vote(step, own, self._publish(check, numbers) if is_left else check, groups)

        self.voting.start(finish)
        if is_bad:
            # So the script makes no step with these weights.
            self.last_vote()

    def take_now(self, step: int, state: LoopState) -> None:
        """Takes a snapshot of a state that has passed `check`, whatever it costs. The last vote is then outdated."""
        self.last_vote()
        self.voting = None
        self._memory.write(step, state.for_snapshot())

    def before_update(self) -> None:
        """Waits until the stable tensors are copied. Call it before each step of an optimizer."""
        # A wait would invalidate the capture of a CUDA graph, which changes no tensor.
        if self.voting and self.voting.is_busy and self._is_overlapped() and not gpu.is_capturing():
            assert self._memory.copy is not None
            with self._pacing.standstill():
                self._memory.copy.before_update()

    def let_optimizers_wait(self, state: LoopState) -> None:
        """Has them call `before_update`, from the first copy on that needs it."""
        if self._is_overlapped() and not self._has_hooks:
            self._has_hooks = True
            # An optimizer may outlive this attempt, whose slots must not stay mapped and pinned.
            method = weakref.WeakMethod(self.before_update)
            for _, optimizer in state.state.optimizers():
                before_each_update(optimizer, lambda _: (wait := method()) and wait())

    def _name_cost(self) -> None:
        pacing, memory = self._pacing, self._memory
        if not (memory.outlives and memory.has_room):
            return
        is_measured = pacing.is_time_for_summary()
        if is_measured and self._disk:
            self._disk.measure_speed(memory.share)
        if is_measured and own_rank() == 0:
            (state, taken), saves = memory.footprint(), self._disk.kept + 1 if self._disk else 0
            sizes = {"state": state, "memory": taken, "copied": memory.state_bytes}
            print_line(summary(pacing.cost, pacing.share, saves=saves, has_replicas=self.has_replicas, **sizes))
        if pacing.allowance.is_used_up and pacing.share and not self.has_replicas and not self._has_named_limit:
            self._has_named_limit = True
            tell_user(
                f"a snapshot in each step would take more than {pacing.share * 100:g} % of the time, so some are "
                "left out, and a fault may repeat several steps. seamark status has the numbers. To take all, pass "
                "max_overhead=None, or with --auto-resume set SEAMARK_MAX_OVERHEAD=none"
            )

    def _begin_copy(self, step: int, state: LoopState | None, own: Vote) -> tuple[StateCheck | None, dict[str, int]]:
        """Returns the check of the state, and the numbers that the checked tensors have in the copy."""
        memory, guard, trained, numbers = self._memory, self._guard, None, {}
        packed = None
        if state and memory.has_room:
            with contained():
                planned, trained, stable = self._plan.capture(state.state)
                packed = Packed(state.for_snapshot(planned))
        if packed is not None and trained is not None:
            numbers = packed.numbers_of(trained[0] | trained[1]) if guard.is_on else {}
            # The search for a bad step can't do without this very snapshot.
            is_needed = guard.needs(step)
            waits = is_needed or self._pacing.share is None
            memory.begin_copy(step, packed, frozenset() if is_needed else stable, list(numbers.values()), waits=waits)
            if memory.copy is None and memory.slots.are_being_made and guard.has_seen(trained):
                return None, {}
        else:
            memory.begin_copy(step, None, waits=False)
        numbers = numbers if memory.copy else {}
        if check := guard.begin_check(step, accumulates=bool(own.accumulates), trained=trained, copied=numbers):
            check.release()
        return check, numbers

    def _is_overlapped(self) -> bool:
        return self._memory.copy is not None and self._memory.copy.is_overlapped

    def _publish(self, check: StateCheck | None, numbers: Mapping[str, int]) -> StateCheck | None:
        """Returns the check with what the copy has found; None if that says nothing about the step."""
        if self._memory.copy is None:
            return check
        if (result := self._memory.finish_copy()) is None:
            return None
        if check and result.not_finite:
            check.state.found |= {name for name, number in numbers.items() if number in result.not_finite}
        if check is None or self._guard.may_keep(check):
            if check:
                compared = numbers.items() if self._guard.compares else ()
                check.checksums = {name: result.contents[number].checksum for name, number in compared}
            self._memory.publish(result)
        return check

    def _vote(self, step: int, own: Vote, check: StateCheck | None, groups: int) -> Vote:
        """Runs in the background."""
        memory = self._memory
        own = memory.vote(own)
        vote = Vote(*totals(self._guard.vote(check, own) if check else own._replace(unchecked=True), memory.group))
        # A rank without a check has no snapshot either, so a bad state is not kept, and the next check finds it.
        if (
            check
            and not vote.unchecked
            and not self._guard.judge(
                check, vote, memory.group, lambda: memory.is_invalid(groups), drop=lambda: memory.drop(step)
            )
        ):
            vote = vote._replace(missing=world_size())
        if (snapshot := memory.follow(step, vote)) and self._disk:
            self._disk.begin_snapshot(step, snapshot, memory.group)
        memory.free_unused()
        if self._is_rank_0:
            self._show(step)
        return vote

    def _show(self, step: int) -> None:
        """Tells the agent what is kept, and what the snapshots since the start of this attempt have cost."""
        newest = self._memory.kept.confirmed
        self._taken += newest is not None and newest.step == step
        seconds = self._pacing.cost.seconds if self._taken and self._memory.has_room else 0.0
        self._call.show_snapshots(self._memory.summary(seconds, seconds * self._taken / self._pacing.running_for))
