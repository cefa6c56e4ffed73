"""What a process keeps of a training through a fault, and how the ranks get a common state at each start."""

from __future__ import annotations

import gc
import logging
import os
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from types import EllipsisType
from typing import Any

import torch.distributed as dist

from seamark._base.environment import NODE
from seamark._checks.accelerate_rules import AccelerateRules
from seamark._checks.between_loops import IdleParameters
from seamark._checks.commits import Updates
from seamark._checks.reachable import shared_with
from seamark._engine.bad_steps.guard import StepGuard
from seamark._engine.snapshots import Snapshots
from seamark._engine.trainings import OpenTraining
from seamark._state.loaders.positions import Positions
from seamark._state.own_state import Moment, OwnState
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._state.schema import KEYS, Shard, entries, metadata
from seamark._state.settings import name_continuation
from seamark._state.state_dicts import local
from seamark._state.training_state import TrainingState
from seamark._state.transfer import Receiver, send_state
from seamark._storage.disk.reader import StateReader
from seamark._storage.disk.writer import SavedStates
from seamark._storage.memory.index import Found
from seamark._torch import gpu, nccl
from seamark._torch.group import foreground_groups, gather
from seamark._worker.call import Call
from seamark._worker.notices import tell_user
from seamark.live.agreement import Agreement, InMemory, Introduction, agree
from seamark.live.building import build_to_load
from seamark.live.equal_ranks import Difference, compare_names
from seamark.live.plan import PeerPlan, StatePhase
from seamark.live.seeding import Seeding

log = logging.getLogger("seamark.live")


Build = Callable[[], Mapping[str, Any]]


class LiveState:
    """A training in this process. All ranks make it together.

    Its state comes from the iteration before, from another rank, from a snapshot, from the disk, or is new.
    """

    state: TrainingState

    def __init__(
        self,
        call: Call,
        build: Build,
        directory: str,
        seed: int | EllipsisType | None,
        max_overhead: float | None,
        bad_steps: str | None,
    ) -> None:
        began = time.monotonic()
        self._call = call
        self._rank: int = dist.get_rank()
        self._updates: Updates = ()
        self._phase = StatePhase.EMPTY
        self.step = 0
        """The next step to compute."""
        self._open_step = -1
        self._after_loop: IdleParameters | None = None
        self._training: OpenTraining = OpenTraining(
            call.next_place(), directory, after_restart=call.restarts > 0, call="call.live()"
        )
        call.training = self._training.number
        if call.kept_live and call.kept_live._training.number < self._training.number:
            call.kept_live = None
        if self._training.first_step is None:
            # The memory of the training before is about to be freed, and a loop that was left early may still save.
            SavedStates.wait()
        restarted = self._kept is not None
        agreed = self._agree()
        plan, arrival = agreed.plan, None
        if self._gets_whole_model(agreed) and agreed.hosts[plan.sources[self._rank]] != agreed.hosts[self._rank]:
            # To build a sharded model, all ranks have to communicate. A whole one can travel before it is built here.
            arrival = Receiver(plan.sources[self._rank])
        self._make_objects(agreed, build, seed)
        plan = self._take_over(agreed)
        if restarted and self.state.is_sharded and gpu.is_used():
            # The old objects refer to each other, and the GPU may have no room for them in a step.
            gc.collect()
        self._guard = StepGuard(self.state, self._training.memory, self._shards, bad_steps)
        self._snapshots = Snapshots(self._training.memory, call, self._shards, max_overhead, self._guard)
        reader = StateReader(self._training.directory, self._shards)
        call.state_source = "ranks"
        if plan.step is None:
            plan, of_each_rank, was_stopped = self._restore(plan, reader)
            self.state.undo_forward()
            self._own.start_from(plan.step or 0, of_each_rank)
            self._begin(plan)
            # The disk gets a step at its commit, and a snapshot is taken after the code behind that.
            was_interrupted = (
                call.state_source == "disk" and agreed.committed == self.step and not self._training.has_ended
            )
            self._step_has_ended = not was_stopped and not was_interrupted
            """Whether the code after the last commit has run on all ranks."""
        else:
            self._exchange(plan, agreed, arrival)
            self._begin(plan)
            self._step_has_ended = self._own.recover(self.step)
        # Not earlier: a new rank on another host waits for its state, and would join no collective before it has come.
        self._guard.agree()
        self._training.mark(self.step, has_ended=self._training.has_ended)
        call.repeated_steps = max(0, agreed.committed - self.step) if agreed.committed else -1
        if self._rank == 0 and (restarted or self.step or reader.left_out):
            log.warning("step %d: %s (%.2f s)", self.step, plan.why, time.monotonic() - began)

    @property
    def _kept(self) -> LiveState | None:
        """The same training in the last iteration. After a fault in a later one, the script comes to this one first."""
        kept = self._call.kept_live
        return kept if kept and kept._training.number == self._training.number else None

    def _agree(self) -> Agreement:
        kept, memory = self._kept, self._training.memory
        self._is_plain: bool = kept is not None and kept._is_plain
        """Whether the state can be sent and saved: it consists of tensors and plain data."""
        self._positions: Positions = Positions(memory, kept._positions if kept else None)
        own = Introduction(
            memory=kept.report() if kept else InMemory(),
            committed=self._training.noted_steps(of_host=True),
            host=os.environ.get(NODE, ""),
            pid=os.getpid(),
            random_id=secrets.token_hex(8),
        )
        agreed = agree(gather(own))
        self._attempt = agreed.attempt
        self._call.stamp("state_agreed")
        self._training.begin()
        if kept and (agreed.plan.step is None or self._rank in agreed.plan.sources):
            # This rank gets a new state: first free the memory of the old one.
            self._call.kept_live = None
        return agreed

    def _gets_whole_model(self, agreed: Agreement) -> bool:
        return self._rank in agreed.plan.sources and agreed.parts[self._rank] == ()

    def _make_objects(self, agreed: Agreement, build: Build, seed: int | EllipsisType | None) -> None:
        """Goes on with the objects of the last iteration, or builds new ones."""
        kept = self._kept
        self._seeding: Seeding = kept._seeding if kept else Seeding(seed)
        if kept:
            kept._go_back(updates=self._rank in agreed.plan.updating)
        if kept and kept._fits(build):
            self.state = kept.state
            self._shared: set[int] = kept._shared
            """The ids of the objects that the script has not only from this one."""
            return
        self._training.repeat_random_numbers()
        # Without a seed, the script's later random numbers depend on those that build has drawn.
        may_skip_weights = self._gets_whole_model(agreed) and seed is not None
        self.state = build_to_load(build) if may_skip_weights else TrainingState(build())
        self._shared = shared_with(build, self.state.objects.values())
        self._seeding.after_build()

    def _take_over(self, agreed: Agreement) -> PeerPlan:
        """Gives the objects the state of the last iteration, if this rank keeps it. Returns the plan that holds."""
        kept, plan, memory = self._kept, agreed.plan, self._training.memory
        self._computed_in: str | None = kept._computed_in if kept else None
        """The attempt that has computed the last step of the state."""
        part = agreed.parts[self._rank] if plan.step is not None else ()
        self._differing: Sequence[str] = agreed.differing if plan.step is not None else ()
        """As in `InMemory`."""
        if part and not all(gather(self._has_part(part[:-1] if self._differing else part))):
            # All ranks continue from the saved state, which can be divided in any way.
            plan = PeerPlan(None, why="the model is divided in another way than before")
            self._differing = ()
            if kept:
                kept = self._call.kept_live = None
        elif kept and kept.state is not self.state:
            self.state.load(kept.state.packed())
        self.accelerate_rules: AccelerateRules = AccelerateRules(self.state)
        self._parts: list[Shard] = agreed.parts if plan.step is not None else gather(self.state.shard)
        """By rank: the part of the model that it has."""
        self._shards = [part[:-1] for part in self._parts] if self._differing else self._parts
        """By rank: its place in the device mesh."""
        self._saved = SavedStates(self._training.directory)
        self._saved.divide(self._parts)
        if self._rank == 0 and not agreed.committed:
            self._saved.report_newest()
        own_objects = self.state.of_this_rank() | self._seeding.to_keep()
        self._own: OwnState = OwnState(own_objects, memory, kept._own if kept else None)
        if kept:
            # Before the transfers, so that another fault finds this state.
            self._begin(plan)
        return plan

    def _has_part(self, part: Shard) -> bool:
        """Whether `build` has divided the model as the plan says, and as this rank had it before the fault."""
        states = self.state, (self._kept or self).state
        shapes = [[local(one).shape for one in state.all_parameters()] for state in states]
        return self.state.shard == part and shapes[0] == shapes[1]

    def _restore(self, lost: PeerPlan, reader: StateReader) -> tuple[PeerPlan, Any, bool]:
        """Takes the newest snapshot, or else the newest saved state. Without one, the objects stay as they were built.

        Returns:
            The plan, and the values of ``Metadata.of_each_rank`` and ``Metadata.stopped_in_the_commit``.
        """
        self._seeding.take_from_script()
        self._computed_in = None
        found = self._snapshots.restore(self.state.packed)
        if found is None and (saved := reader.read_newest(self.state.packed)):
            found = Found(*saved, "disk")
        self._call.state_source = found.source if found else "new"
        if found is None:
            self._give_own_parts(compare_names(self.state, self._parts))
            return PeerPlan(0, why=f"{lost.why}: started with a new state"), None, False
        step, state, source = found
        wanted = self.state.settings.first | self._seeding.described()
        try:
            self._load(state)
        except (KeyError, RuntimeError, ValueError) as error:
            raise RuntimeError(
                f"the saved state of step {step} does not fit what build() returns ({type(error).__name__}: "
                f"{error}): continue with the program that has saved it, or name another directory in call.live()"
            ) from error
        if source == "disk":
            self._positions.saved = metadata(state).get("positions")
        else:
            self._positions.go_back(step, metadata(state)["own_positions"])
            if "generators" in metadata(state):
                put_back_random_numbers(metadata(state)["generators"][2])
        # The ranks were told about it when they began to differ.
        self._give_own_parts(next((Difference(name, "") for name in metadata(state).get("differing", ())), None))
        if source == "disk" and self._training.first_step is None and self._rank == 0:
            saved_settings = self.state.settings.first | self._seeding.described()
            name_continuation(step, self._training.directory, wanted, saved_settings)
        plan = PeerPlan(
            step,
            why=f"{lost.why}: continued from the {'saved state' if source == 'disk' else 'snapshot'} of step {step}",
        )
        return plan, metadata(state).get("of_each_rank"), bool(metadata(state).get("stopped_in_the_commit"))

    def _exchange(self, plan: PeerPlan, agreed: Agreement, arrival: Receiver | None) -> None:
        """Sends and receives the states, as the plan says."""
        for to, source in plan.sources.items():
            if self._rank == source:
                is_near = agreed.hosts[to] == agreed.hosts[source]
                send_state(self._packed(), to, reader=agreed.pids[to] if is_near else 0)
            elif self._rank == to:
                self._load((arrival or Receiver(source, self.state.memory())).state())
                self._is_plain = True
        self.state.undo_forward()

    def _packed(self) -> dict[str, Any]:
        return self.state.packed() | entries(
            attempt=self._computed_in, differing=list(self._differing), seeds=self._seeding.packed()
        )

    def _load(self, state: Mapping[str, Any]) -> None:
        self.state.load(state)
        self._computed_in = metadata(state).get("attempt")
        self._seeding.load(metadata(state).get("seeds"))

    def _begin(self, plan: PeerPlan) -> None:
        self.step, self._phase = plan.step or 0, StatePhase.WHOLE
        if self._kept or not self._call.kept_live:
            self._call.kept_live = self

    # --- the end of a step ---------------------------------------------------------------------------------

    @property
    def is_in_step(self) -> bool:
        """Whether a step has begun and is not committed yet."""
        return self.step == self._open_step

    def update(self) -> None:
        """Applies the functions of the last commit."""
        before = _collectives_begun()
        self._phase = StatePhase.TORN
        for update in self._updates:
            update()
        if _collectives_begun() != before:
            raise RuntimeError(
                f"step {self.step}: a function in live.commit() has communicated with other ranks, which can't be "
                "repeated after a fault: call it before commit"
            )
        self._updates, self._after_loop = (), None
        self.state.buffers.keep()
        self.state.settings.keep()
        self.state.begin_step()
        self._computed_in = self._attempt
        self.step += 1
        self._own.keep(Moment.COMMITTED, self.step)
        self._phase = StatePhase.WHOLE

    def _save(self, *, stops: bool = False) -> None:
        """Begins to write this step to the disk."""
        self._snapshots.check(self.step)
        more = entries(
            positions=self._positions.save(self.step), of_each_rank=self._own.to_save(), stopped_in_the_commit=stops
        )
        # Not interrupted: starting a thread takes locks of Python's own, which an interrupt would leave locked.
        with self._call.atomic(), self._call.saving():
            if self._saved.divide(self._parts):
                state = {**self._packed(), **more}
                if not self._parts[self._rank]:
                    # So two runs with the same result write the same file.
                    del state[KEYS["attempt"]]
                self._saved.write_copy(self.step, state)

    def _snapshot(self, *, stops: bool = False) -> dict[str, Any]:
        """All that a new process of this rank needs."""
        own = entries(own_positions=self._positions.plain(self.step), stopped_in_the_commit=stops)
        return (
            self._packed()
            | own
            | (
                entries(generators=(self._rank, len(self._parts), get_random_numbers()))
                if self._seeding.seed is None
                else {}
            )
        )

    def _give_own_parts(self, difference: Difference | None) -> None:
        """From now on no rank gets the state of another one, if they differ."""
        if difference is None or self._differing:
            return
        self._differing = [difference.name]
        self._parts = [(*shard, rank) for rank, shard in enumerate(self._shards)]
        if self._rank == 0 and difference.how:
            tell_user(
                f"{difference.how}, so each rank keeps a state of its own, and the loss of one may repeat a step. If "
                "the ranks should be equal: seed them alike in build(), compute the loss with the model in "
                "DistributedDataParallel, and give them the same learning rate"
            )

    # --- after a fault -------------------------------------------------------------------------------------

    def close_loaders(self) -> None:
        """Lets go of the loaders of the interrupted function, which makes new ones."""
        self._positions.close()

    def report(self) -> InMemory:
        """What this rank has in memory."""
        # The code after the loop may have loaded the best weights, or merged adapters, and it runs again.
        is_changed = self._after_loop and self._after_loop.changed()
        # A fault may have come before this object had a guard.
        is_refused = "_guard" in vars(self) and self._guard.refusal
        phase = StatePhase.TORN if is_changed or is_refused else self._phase
        part, has_own_objects = self._parts[self._rank], bool(self._own.copied)
        return InMemory(phase, self.step, part, self._parts, self._rank == 0, has_own_objects, self._differing)

    def _go_back(self, *, updates: bool) -> None:
        """Completes or undoes the interrupted step."""
        self.state.restore_parameters()
        if updates:
            self._own.put_back_values()
            with self._call.atomic(), self.accelerate_rules.as_at_the_commit():
                self.update()
        self.state.settings.put_back()
        self.state.undo_forward()

    def _fits(self, build: Build) -> bool:
        """Whether the function can go on with these objects."""
        if self.state.is_sharded:
            # They refer to the process groups of the last iteration, which are gone.
            return False
        # If build only hands on objects of the function, then the function may have made new ones.
        return not self._shared or self._shared == shared_with(build, self.state.objects.values())


def _collectives_begun() -> int:
    """How many collectives this process has begun in its process groups."""
    return nccl.collectives_begun(foreground_groups())
