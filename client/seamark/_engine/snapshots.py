"""Takes and checks the planned snapshots, and runs the votes, in which the ranks sum their status flags.

Between votes, steps are only counted. A background thread finishes and checks the copy, and runs the vote, whose result
is needed one step later. While nothing is under way, the votes back off. A rank that needs one rings the `Bell`.
"""

from __future__ import annotations

import math
import time
import weakref
import zlib
from collections.abc import Callable, Mapping
from typing import Protocol

import torch

from seamark._base.job_settings import CALM_VOTE_EVERY
from seamark._engine.anchors import Anchors
from seamark._engine.bad_steps.guard import MOST_GRADIENTS, StateCheck, StepGuard
from seamark._engine.bell import PATIENCE, Bell, Promise, Rounds
from seamark._engine.pacing import NEVER, VOTE_EVERY, StepPlan
from seamark._engine.step_clock import StepClock, Stopwatch
from seamark._failures.cuda import is_out_of_memory
from seamark._state.loop_state import LoopState
from seamark._state.trained import stable_entries, trained_tensors
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.host_plan import warning_of_time
from seamark._storage.memory.index import SnapshotView
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._storage.memory.packing import Packed
from seamark._storage.memory.retention import Vote
from seamark._torch import gpu, nccl
from seamark._torch.background import Background
from seamark._torch.group import own_rank, totals, world_size
from seamark._torch.job_store import SharedStore, shared_store
from seamark._worker.activity.steps import STEPS
from seamark._worker.activity.updates import UPDATES
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import log_only, tell_user
from seamark._worker.errors.hook_errors import contained, has_failed
from seamark._worker.stops.preemption import has_sigterm

NO_VOTE = Vote()
"""The vote of a rank that has nothing to tell."""
LEAD = 5
"""How many steps before a snapshot the hooks start observing the data loaders."""
LONGEST_BETWEEN_RINGS = 16.0
"""The most seconds between two rings of a rank whose loop has ended, and that waits for the others."""


class Follower(Protocol):
    """Takes part in each vote, in its background thread. Both methods may run collectives in the group of the votes."""

    def vote(self, step: int, own: Vote) -> Vote:
        """Returns this rank's vote with further fields."""

    def follow(self, step: int, vote: Vote) -> None:
        """Acts on the summed votes."""


class Snapshots:
    """Takes the snapshots of one run during one attempt.

    Every method except `before_update` is collective and must be called on all ranks.

    Args:
        call: used to defer a restart during critical sections.
        memory: stores the snapshots.
        disk: saves a snapshot as a checkpoint when a rank votes ``disk_is_due``.
        guard: checks each state before it is kept.
        clock: provides the pacing, which decides which steps get a snapshot.
        position: as for `Bell`.

    Attributes:
        voting: the thread that holds the votes.
        anchors: keeps a snapshot from the start of an epoch on the disk.
        failed_step: the step at which the previous attempt failed. It gets a snapshot, so no step is repeated twice.
        last_step: the latest step at which the ranks attempted a snapshot.
        voted_at: the step before which the latest vote began.
        follower: takes part in the votes.
        has_replicas: whether other ranks keep the state through a fault, so that few faults need a snapshot.
        holds: the reasons for which the latest snapshot must stay the latest. While there are any, the ranks only
            vote. All ranks must have the same ones at each vote.
    """

    def __init__(
        self,
        call: Call,
        memory: MemoryStorage,
        disk: DiskStorage | None,
        guard: StepGuard,
        clock: StepClock,
        position: Callable[[], tuple[int, bool]],
    ) -> None:
        self._call = call
        self.memory = memory
        self._disk = disk
        self.guard = guard
        self.next_save_at = math.inf
        """The monotonic time at which the next checkpoint is due, for ``seamark status``."""
        self.next_save_step = NEVER
        """The step at which the next checkpoint is due, if the schedule counts steps."""
        self._clock, self._pacing, self._plan = clock, clock.pacing, StepPlan()
        self.anchors = Anchors(disk, clock.pacing)
        self._writes_checkpoint = False
        """Whether the latest write has a checkpoint, and not only an anchor."""
        self._rank, self._ranks = own_rank(), world_size()
        self._watch = Stopwatch()
        self._position = position
        self._bell: Bell | None = None
        self._store: SharedStore | None = None
        self._closed_bells, self._longest = 0, max(CALM_VOTE_EVERY.read(), VOTE_EVERY)
        self.failed_step = self.last_step = self.voted_at = -1
        self.follower: weakref.ref[Follower] | None = None
        self.voting: Background[Vote] | None = None
        self.has_replicas = self._asks = self._is_owed = self._is_vote_far = False
        self.holds: set[str] = set()

    @property
    def can_be_resumed(self) -> bool:
        """Whether the hosts have room for snapshots, in memory that outlives the ranks."""
        return self.memory.outlives and self.memory.has_room

    @property
    def confirmed_step(self) -> int:
        """After `last_vote`, the step of the latest snapshot that all ranks have; -1 if there is none."""
        return confirmed.step if (confirmed := self.memory.kept.confirmed) else -1

    def begin_without_snapshot(self) -> None:
        """Leaves the first snapshot to the pacing, because all ranks still have the one that they have restored."""
        self._plan = StepPlan(0, NEVER)

    def last_vote(self) -> Vote:
        """Waits for the last vote. Raises `BadStep` or `RestartAbort` if it has found a bad step."""
        if self.voting and self.voting.is_busy and self.memory.copy and self.memory.copy.is_checked_later:
            # The step was shorter than the check of its snapshot.
            with self._clock.blocked(self._watch):
                self.voting.result()
        vote = self.voting.result() if self.voting else None
        UPDATES.cancel(self.before_update)
        self.guard.raise_if_refused()
        return vote or Vote()

    def has_vote(self, step: int, seconds: float) -> bool:
        """Whether `take` has to be called before this step. Call it after `last_vote`, at least at each `next_step`.

        ``seconds`` is the duration of the previous step.
        """
        has_saved, plan = self._clock.before_step(step, seconds), self._plan
        self._asks |= has_saved and self._rank > 0 and self._pacing.share == "auto"
        # The origin of a NaN would be forgotten by the next vote.
        self.guard.watch_gradient(is_wanted=not self._is_vote_far)
        has_vote = step >= plan.vote or self._is_needed(step)
        if self._bell or not has_vote:
            bell = self._open_bell()
            wants_snapshot = has_saved and self._pacing.share == "auto" and self._pacing.has_extra
            needs_vote = has_sigterm() or wants_snapshot or self.memory.needs_vote or bell.is_overdue
            has_vote |= bell.has_vote(step, rings=needs_vote and not has_vote)
        # Any vote may show SIGTERM, and so lead to a snapshot in the next step.
        STEPS.is_observed = has_vote or plan.snapshot - step <= LEAD or self._is_needed(step + 1)
        return has_vote

    def next_step(self, step: int) -> int:
        """Returns the next step that has a vote or observes the loaders. Call it only if ``step`` has no vote."""
        failed = self.failed_step if self.failed_step > step else NEVER
        vote = min([self._plan.vote, *(self._bell.steps if self._bell else ())])
        # A round may have been void.
        if has_sigterm() or self.memory.needs_vote or (self._bell and self._bell.is_overdue):
            vote = step
        return max(step + 1, min(vote, self._plan.snapshot - LEAD, failed - 1, self.guard.next_step(step) - 1))

    def close_bell(self) -> None:
        """Closes the bell, if there is one. A later step without a vote gets a new one."""
        self._closed_bells += 1
        if self._bell:
            self._finalizer()
            self._bell = None

    def is_planned(self, step: int) -> bool:
        """Returns whether a snapshot is planned at ``step``, not counting snapshots taken only for a checkpoint."""
        return self.memory.outlives and (step >= self._plan.snapshot or self._is_needed(step))

    def follow_checkpoint(self, step: int) -> None:
        """Schedules a snapshot at ``step`` if pacing is "auto".

        Call it on all ranks when a framework saves its own checkpoint.
        """
        if self._pacing.share == "auto":
            self.last_vote()
            self._plan, STEPS.is_observed = StepPlan(step, step), True

    def is_left_behind(self, step: int) -> bool:
        """Waits for the vote on the end of a loop. Returns True instead if another rank is stuck in a further step."""
        pause = PATIENCE
        while self._ranks > 1 and self.voting and not self.voting.ends_within(pause):
            bell = self._open_bell()
            bell.ring()
            if not self.voting.ends_within(PATIENCE) and bell.highest > Promise(step + 1, is_in_step=False):
                return True
            pause = min(2 * pause, LONGEST_BETWEEN_RINGS)
        return False

    def _open_bell(self) -> Bell:
        if self._bell is None:
            name = f"{self.memory.attempt}/{self._closed_bells}"
            rounds = Rounds(name, self._rank, self._ranks, *self._store) if self._store else None
            # Starting a thread takes locks of Python's own, which the interrupt of a restart would leave locked.
            with self._call.fence.atomic():
                self._bell = Bell(rounds, self._position, math.inf if self._rank else 2 * self._longest)
                self._finalizer = weakref.finalize(self, self._bell.close)
        return self._bell

    def _is_needed(self, step: int) -> bool:
        return step == self.failed_step or self.guard.needs(step)

    def check(self, step: int) -> None:
        """Checks the current state, and raises `BadStep` or `RestartAbort` if it is bad."""
        self.last_vote()
        if check := self.guard.begin_check(step):
            if self.guard.compares:
                check.compute_checksums()
            vote = Vote(*totals(self.guard.vote(check, Vote())))
            self.guard.judge(check, vote, None, self.memory.is_invalid, drop=lambda: None)
            self.guard.raise_if_refused()

    def take(self, step: int, state: LoopState | None, own: Vote = NO_VOTE) -> None:
        """Holds a vote, and takes a snapshot if one is due.

        Args:
            step: the next step.
            state: the state to snapshot, or None if training could not resume from this point. The ranks still vote.
            own: this rank's vote.
        """
        memory = self.memory
        if self.voting is None:
            memory.open(step)
            if self._ranks > 1 and self._store is None:
                self._store = shared_store()
            with self._call.fence.atomic():
                self.voting = Background("seamark-snapshots")
        last, self.voted_at = self.last_vote(), step
        if not own.loop_ends:
            if self._bell:
                self._bell.note_vote()
            self._pacing.is_in_last_epoch = state is not None and state.is_in_last_epoch
            self._clock.before_vote(step, state.batches_left() if state else None)
            self._warn_of_plan()
            self._name_cost()
        is_for_disk = self._is_wanted_for_disk(last) or step == self.anchors.planned_step
        is_due = not self.holds and (self.is_planned(step) or is_for_disk)
        is_wanted = is_due and (not memory.is_full or self.guard.needs(step))
        own = own._replace(waits=is_due and not is_wanted and self._pacing.is_overdue)
        memory.copy, groups, check, numbers = None, len(nccl.groups()), None, dict[str, int]()
        if is_wanted:
            self.last_step, self._watch, is_crowded = step, Stopwatch(), memory.slots.are_being_made
            with self._clock.blocked(self._watch):
                check, numbers = self._begin_copy(step, state, own)
                if not self._is_overlapped():
                    check = self._publish(check, numbers)
            # Without room for a copy, the check alone is paced.
            if state and (memory.copy or not memory.has_room):
                self._clock.watches.append(self._watch)
                self._pacing.is_provisional = is_crowded
        if not own.loop_ends:
            own = self._with_plan(step, own, has_snapshot=is_wanted)
        own = self.anchors.vote(step, own)
        own = own._replace(other_step=zlib.crc32(b"%d" % step) * (1 if self._rank else 1 - self._ranks))
        is_left, is_bad = self._is_overlapped(), check is not None and self.guard.knows_of_bad(check)
        gradient, follower = self.guard.scan_gradient(), self.follower and self.follower()

        def finish() -> Vote:
            gpu.allow_calls_during_capture()
            self._clock.keep()
            asking = own._replace(asks=own.asks or bool(gradient.result()))
            checked = self._publish(check, numbers) if is_left else check
            vote = self._vote(step, follower.vote(step, asking) if follower else asking, checked, groups)
            if follower:
                follower.follow(step, vote)
            self._follow_plan(step, vote, is_wanted=is_wanted)
            return vote

        self.voting.start(finish)
        if is_bad:
            # So the script makes no step with these weights.
            self.last_vote()

    def take_now(self, step: int, state: LoopState) -> None:
        """Takes a snapshot of a state that has passed `check`, whatever it costs. The last vote is then outdated."""
        self.last_vote()
        self.voting = None
        self.memory.write(step, state.for_snapshot())

    def before_update(self, optimizer: object = None) -> None:
        """Waits for the overlapped copy of weights and optimizer state. Call it before each ``optimizer.step()``."""
        # A wait would invalidate the capture of a CUDA graph, which changes no tensor.
        if self.voting and self.voting.is_busy and self._is_overlapped() and not gpu.is_capturing():
            assert self.memory.copy is not None
            with self._watch.running():
                self.memory.copy.before_update()

    def let_optimizers_wait(self) -> None:
        """Has each update call `before_update` while an overlapped copy may be running, which is until `last_vote`."""
        if self._is_overlapped():
            UPDATES.call_before_write(self.before_update)

    def _is_wanted_for_disk(self, vote: Vote) -> bool:
        return bool(vote.disk_is_due and not vote.writing and not self.memory.kept.writing)

    def _with_plan(self, step: int, own: Vote, *, has_snapshot: bool) -> Vote:
        if self._pacing.is_provisional and not self._pacing.is_reported and not self.memory.slots.are_being_made:
            self._pacing.is_asked = True
        plan = self._pacing.plan(step, has_snapshot=has_snapshot, is_needed=self.memory.outlives and not has_failed())
        asks, self._asks = self._asks and not has_snapshot, False
        watches = bool(self.holds) or (self._bell is not None and self._bell.is_broken)
        own = own._replace(asks=asks, watches=watches, microseconds=int(1e6 * self._pacing.own_cost))
        if self._rank:
            return own
        calm_vote = self._pacing.calm_vote(step, plan, min(self._longest, self.next_save_at - time.monotonic()))
        calm_vote = min(calm_vote, max(plan.vote, self.next_save_step))
        return own._replace(next_vote=plan.vote, next_snapshot=plan.snapshot, calm_vote=calm_vote)

    def _follow_plan(self, step: int, vote: Vote, *, is_wanted: bool) -> None:
        """Adopts rank 0's plan. All ranks adjust it identically, based on the result of the vote."""
        memory, pacing, following = self.memory, self._pacing, step + (not vote.loop_ends)
        if memory.room:
            pacing.slots, pacing.outlives = memory.room.slots, memory.outlives
        next_vote, next_snapshot = self._plan if vote.loop_ends else (vote.next_vote, vote.next_snapshot)
        if not vote.loop_ends:
            if vote.is_calm and not (memory.kept.sending or memory.kept.writing or memory.needs_plan or self._is_owed):
                next_vote = vote.calm_vote
            pacing.mean_cost = vote.microseconds / 1e6 / self._ranks
            is_missed = is_wanted and memory.has_room and bool(vote.missing or vote.unequal)
            # These causes pass, so the snapshot need not wait for another interval.
            self._is_owed |= is_missed and bool(vote.unready or vote.dropped or vote.needs_plan or vote.needs_room)
            if (is_wanted and vote.hidden) or (self._is_owed and not vote.unready):
                next_vote = next_snapshot = following
                self._is_owed = False
            elif vote.asks or is_missed:
                pacing.is_asked, next_vote = True, following
        if vote.leaves or self._is_wanted_for_disk(vote):
            next_vote = following
        self.anchors.follow(step, vote._replace(wants_anchor=vote.wants_anchor and memory.has_room))
        next_vote = min(next_vote, self.anchors.planned_step)
        next_snapshot = min(next_snapshot, self.anchors.planned_step)
        if memory.needs_plan:
            # That snapshot begins with another collective, which must not meet the vote of a rank whose loop has ended.
            next_vote = min(next_vote, next_snapshot - 1)
        self._plan = StepPlan(next_vote, next_snapshot)
        if not vote.loop_ends:
            self._is_vote_far = next_vote - step > MOST_GRADIENTS
        if self._rank == 0:
            cost = pacing.cost if memory.has_room else 0.0
            left = math.ceil(max(self.next_save_at - time.monotonic(), 0)) if self.next_save_at < 1e12 else -1
            self._call.show_snapshots(memory.summary(cost, cost and pacing.snapshot_share)._replace(next_save=left))

    def _warn_of_plan(self) -> None:
        """Tells the user once of each lowered protection, and of a large blocked share of the time."""
        pacing, room = self._pacing, self.memory.room
        if room is None or self._rank:
            return
        warnings: dict[object, str] = {(room.slots, room.mirrors): room.warning}
        if (kind := "snapshots" if room.slots else "checkpoints") not in pacing.told:
            warnings[kind] = warning_of_time(room, pacing.costs, pacing.wishes, pacing.host_plan)
        for key, warning in warnings.items():
            if warning and key not in pacing.told:
                pacing.told.add(key)
                tell_user(warning)

    def _name_cost(self) -> None:
        pacing, memory = self._pacing, self.memory
        if (
            self._disk
            and memory.outlives
            and pacing.own_cost
            and not (pacing.has_probed or memory.slots.are_being_made)
        ):
            pacing.has_probed = True
            self._disk.measure_speed(memory.share)
        room = memory.room
        if pacing.is_reported or not (memory.outlives and room and room.slots and room.state and pacing.is_measured):
            return
        pacing.is_reported = True
        if self._rank == 0:
            taken, saves = max(room.taken.values()), self._disk.kept + 1 if self._disk else 0
            log_only(pacing.summary(state=room.state, memory=taken, saves=saves, has_replicas=self.has_replicas))

    def _begin_copy(self, step: int, state: LoopState | None, own: Vote) -> tuple[StateCheck | None, dict[str, int]]:
        """Starts copying and checking the state. Returns the check and the checked tensors' indices in the copy."""
        memory, guard, trained, numbers = self.memory, self.guard, None, {}
        packed = None
        if state:
            with contained():
                try:
                    stable, packed = stable_entries(state.state), Packed(state.for_snapshot())
                    trained = trained_tensors(state.state)
                except (MemoryError, RuntimeError) as error:
                    if not is_out_of_memory(error):
                        raise
                    kind = "GPU memory" if isinstance(error, torch.OutOfMemoryError) else "memory"
                    tell_user(
                        f"a snapshot is skipped, because a state_dict() has run out of {kind}. While that lasts, "
                        "a failure repeats more steps, and no checkpoint is written"
                    )
        # A bad state must not take the place of the only good one.
        if packed is not None and trained is not None and memory.overwrites_only_snapshot and guard.is_bad(trained):
            packed = None
        if packed is not None and trained is not None:
            numbers = packed.numbers_of(trained[0] | trained[1]) if guard.is_on else {}
            # The search for a bad step can't do without this very snapshot.
            is_needed = guard.needs(step)
            each_step, stable = self._pacing.share is None, frozenset() if is_needed else stable
            searched = list(numbers.values())
            memory.begin_copy(step, packed, stable, searched, waits=is_needed or each_step, in_each_step=each_step)
            if memory.copy is None and memory.slots.are_being_made and guard.has_seen(trained):
                return None, {}
        else:
            memory.begin_copy(step, None, waits=False)
        numbers = numbers if memory.copy else {}
        if check := guard.begin_check(step, accumulates=bool(own.accumulates), trained=trained, copied=numbers):
            check.release()
        return check, numbers

    def _is_overlapped(self) -> bool:
        return self.memory.copy is not None and self.memory.copy.is_overlapped

    def _publish(self, check: StateCheck | None, numbers: Mapping[str, int]) -> StateCheck | None:
        """Finishes the copy and publishes the snapshot if it passes the check.

        Returns the check with the copy's findings added, or None if the copy is invalid and says nothing about the
        step.
        """
        if self.memory.copy is None:
            return check
        if (result := self.memory.finish_copy()) is None:
            return None
        if check and result.not_finite:
            check.state.found |= {name for name, number in numbers.items() if number in result.not_finite}
        if check is None or self.guard.may_keep(check):
            if check:
                compared = numbers.items() if self.guard.compares else ()
                check.checksums = {name: result.contents[number].checksum for name, number in compared}
            self.memory.publish(result)
        return check

    def _vote(self, step: int, own: Vote, check: StateCheck | None, groups: int) -> Vote:
        """Sums the ranks' votes, then keeps, drops or saves the snapshot. Runs in the background thread."""
        memory = self.memory
        own = memory.vote(own)
        vote = Vote(*totals(self.guard.vote(check, own) if check else own._replace(unchecked=True), memory.group))
        # A rank without a check has no snapshot either, so a bad state is not kept, and the next check finds it.
        if (
            check
            and not vote.unchecked
            and not self.guard.judge(
                check, vote, memory.group, lambda: memory.is_invalid(groups), drop=lambda: memory.drop(step)
            )
        ):
            vote = vote._replace(missing=world_size())
        if snapshot := memory.follow(step, vote, is_anchor=self.anchors.is_saved_by(vote)):
            self._begin_writes(step, snapshot, vote)
        elif memory.kept.writing and self._writes_checkpoint and self._disk:
            self._disk.note_writing()
        memory.free_unused()
        return vote

    def _begin_writes(self, step: int, snapshot: SnapshotView, vote: Vote) -> None:
        """Starts saving a snapshot as a checkpoint, as the anchor, or as both."""
        disk, memory = self._disk, self.memory
        if disk is None:
            return
        self._writes_checkpoint = bool(vote.disk_is_due)
        checkpoint = disk.prepare_snapshot(step, snapshot, memory.group) if vote.disk_is_due else None
        anchor = None
        if self.anchors.is_saved_by(vote) and memory.room:
            anchor = self.anchors.prepare(step, snapshot, memory.room.state, memory.group)
        disk.begin_writes(checkpoint, anchor)
