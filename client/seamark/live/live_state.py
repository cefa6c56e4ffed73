"""The state that a process keeps across a fault, and how the ranks reach a consistent state at each start."""

from __future__ import annotations

import gc
import logging
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from types import EllipsisType
from typing import Any

import torch.distributed as dist

from seamark._checks.accelerate_rules import AccelerateRules
from seamark._checks.between_loops import IdleParameters
from seamark._checks.commits import Updates
from seamark._checks.reachable import shared_with
from seamark._engine.resumable_run import Found, Peers
from seamark._state.encoding import pack
from seamark._state.loaders.positions import KeptWorkers, Positions
from seamark._state.loop_state import CommittedState
from seamark._state.own_state import Moment, OwnState
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._state.schema import KEYS, PackedState, Shard, entries, metadata
from seamark._state.settings import name_continuation
from seamark._state.training_state import TrainingState
from seamark._state.transfer import Receiver, send_state
from seamark._torch import gpu, nccl
from seamark._torch.group import foreground_groups, gather
from seamark._torch.tensors import local
from seamark._worker.calls import frameworks
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import report_found, tell_user
from seamark.live.agreement import Agreement, InMemory, Introduction, agree
from seamark.live.building import build_to_load
from seamark.live.equal_ranks import RankDifference, compare_names
from seamark.live.live_run import LiveRun
from seamark.live.plan import PeerPlan, StatePhase
from seamark.live.seeding import Seeding

log = logging.getLogger("seamark.live")


Build = Callable[[], Mapping[str, Any]]


class LiveState(CommittedState):
    """This process's live state for one run. Must be constructed on all ranks.

    Attributes:
        step: the next step to compute.
        open_step: the last step that has started.
        updates: the functions of the last commit, until they have run.
        after_loop: the parameters as the last loop left them, until the next loop starts.
        step_has_ended: whether all ranks had run the code that follows the commit from which this attempt resumes.
    """

    def __init__(
        self,
        call: Call,
        run: LiveRun,
        build: Build,
        seed: int | EllipsisType | None,
        max_overhead: float | None,
        bad_steps: str | None,
    ) -> None:
        began = time.monotonic()
        self._call, self._run, self._training = call, run, run.training
        self._rank: int = dist.get_rank()
        self.updates: Updates = ()
        self.phase = StatePhase.EMPTY
        self.step, self.open_step = 0, -1
        self.after_loop: IdleParameters | None = None
        self.stops = self.step_has_ended = False
        if isinstance(call.kept_live, LiveState) and call.kept_live._training.number < self._training.number:
            call.kept_live = None
        run.wait_for_earlier_saves()
        restarted = self._kept is not None
        agreed = self._agree()
        plan, receiver = agreed.plan, None
        if self._gets_whole_model(agreed):
            # To build a sharded model, all ranks have to communicate. A whole one can travel before it is built here.
            receiver = Receiver(plan.sources[self._rank])
        self._make_objects(agreed, build, seed)
        plan = self._take_over(agreed)
        if restarted and self.state.is_sharded and gpu.is_used():
            # The old objects refer to each other, and the GPU may have no room for them in a step.
            gc.collect()
        peers = Peers(self._shards, agreed.committed, lambda: self._read_from_peers(plan, receiver))
        found = run.restore(self, max_overhead=max_overhead, bad_steps=bad_steps, peers=peers)
        why = plan.why if plan.step is not None else f"{plan.why}: {self._start_from(found, agreed.committed)}"
        self._training.mark(self.step, has_ended=self._training.has_ended)
        if self.step:
            self.workers.go_back(self.step)
        if self._rank == 0 and (restarted or self.step or run.has_left_out):
            log.warning("step %d: %s (%.2f s)", self.step, why, time.monotonic() - began)

    @property
    def _kept(self) -> LiveState | None:
        """The live state that this run kept from the wrapper's previous iteration, or None.

        The kept state may belong to a later run: after a failure there, the script passes through this run first.
        """
        kept = self._call.kept_live
        return kept if isinstance(kept, LiveState) and kept._training.number == self._training.number else None

    def _agree(self) -> Agreement:
        kept, memory = self._kept, self._training.memory
        self._is_savable: bool = kept is not None and kept._is_savable
        """Whether the state can be sent and saved: it consists of tensors and plain data."""
        self.positions: Positions = Positions(memory, kept.positions if kept else None)
        self.workers: KeptWorkers = KeptWorkers(memory, kept.workers if kept else None)
        own = Introduction(
            memory=kept.report() if kept else InMemory(),
            committed=self._training.noted_steps(of_host=True),
            random_id=secrets.token_hex(8),
        )
        agreed = agree(self._run.meet(own))
        self._attempt = agreed.attempt
        if kept and (agreed.plan.step is None or self._rank in agreed.plan.sources):
            # This rank gets a new state: first free the memory of the old one.
            self._call.kept_live = None
        return agreed

    def _gets_whole_model(self, agreed: Agreement) -> bool:
        return self._rank in agreed.plan.sources and agreed.parts[self._rank] == ()

    def _make_objects(self, agreed: Agreement, build: Build, seed: int | EllipsisType | None) -> None:
        """Reuses the objects of the previous wrapper iteration if possible, and otherwise calls ``build``."""
        kept = self._kept
        self.seeding: Seeding = kept.seeding if kept else Seeding(seed)
        if kept:
            kept._go_back(updates=self._rank in agreed.plan.updating)
        if kept and kept._fits(build):
            self.state = kept.state
            self._shared: set[int] = kept._shared
            """The ids of the objects that ``build`` passes through from the script instead of creating them."""
            return
        self._training.repeat_random_numbers()
        # Without a seed, the script's later random numbers depend on those that build has drawn.
        may_skip_weights = self._gets_whole_model(agreed) and seed is not None
        self.state = build_to_load(build) if may_skip_weights else TrainingState(build())
        self._shared = shared_with(build, self.state.objects.values())
        self.seeding.after_build()

    def _take_over(self, agreed: Agreement) -> PeerPlan:
        """Carries over the state that this rank kept from the previous iteration, if any. Returns the final plan."""
        kept, plan, memory = self._kept, agreed.plan, self._training.memory
        self.computed_in = kept.computed_in if kept else None
        part = agreed.parts[self._rank] if plan.step is not None else ()
        self.differing: Sequence[str] = agreed.differing if plan.step is not None else ()
        """Names of the objects that differ by rank. See `InMemory.differing`."""
        if part and not all(gather(self._has_part(part[:-1] if self.differing else part))):
            # All ranks continue from the saved state, which can be divided in any way.
            plan = PeerPlan(None, why="the model is sharded differently than before")
            self.differing = ()
            if kept:
                kept = self._call.kept_live = None
        elif kept and kept.state is not self.state:
            self.state.load(kept.state.packed())
        self.accelerate_rules: AccelerateRules = AccelerateRules(self.state)
        self.parts = agreed.parts if plan.step is not None else gather(self.state.shard)
        self._shards = [part[:-1] for part in self.parts] if self.differing else self.parts
        """Each rank's coordinates in the device mesh."""
        if self._rank == 0 and not agreed.committed and not self._training.directory:
            # So a job that is stopped says that nothing is on a disk.
            report_found(None, None)
        own_objects = self.state.of_this_rank() | self.seeding.to_keep()
        self.own: OwnState = OwnState(own_objects, memory, kept.own if kept else None)
        if kept:
            # Before the transfers, so that another fault finds this state.
            self._begin(plan.step or 0)
        return plan

    def _has_part(self, part: Shard) -> bool:
        """Whether ``build`` sharded the model as the plan expects, with the same local shapes as before the fault."""
        states = self.state, (self._kept or self).state
        shapes = [[local(parameter).shape for parameter in state.all_parameters()] for state in states]
        return self.state.shard == part and shapes[0] == shapes[1]

    def _read_from_peers(self, plan: PeerPlan, receiver: Receiver | None) -> Found | None:
        """Transfers states between ranks according to ``plan``.

        A received state is loaded immediately, so that it survives another fault.
        """
        if plan.step is None:
            return None
        for to, source in plan.sources.items():
            if self._rank == source:
                send_state(self.packed(), to)
            elif self._rank == to:
                self._load((receiver or Receiver(source, self.state.memory())).state())
                self._is_savable = True
        self.state.undo_forward()
        self._begin(plan.step)
        self.step_has_ended = self.own.recover(self.step)
        return Found(self.step, {}, "ranks")

    def _start_from(self, found: Found | None, committed: int) -> str:
        """Loads the snapshot or checkpoint ``found``, and returns a description of it for the log.

        If ``found`` is None, the objects stay as they were built.
        """
        self.seeding.take_from_script()
        self.computed_in = None
        if found:
            self._load_found(found)
        else:
            self.give_own_parts(compare_names(self.state, self.parts))
        step, state, source, ranks, _ = found or Found(0, {}, "new")
        self.state.undo_forward()
        self.own.start_from(step, metadata(state).get("of_each_rank"))
        if ranks not in (0, len(self.parts)) and self.own.copied and self._rank == 0:
            tell_user(
                "the number of ranks has changed: each continues with the saved values of the rank with the same "
                f"number for {', '.join(sorted(self.own.copied))}"
            )
        self._begin(step)
        # The disk gets a step at its commit, and a snapshot is taken after the code behind that.
        was_interrupted = source == "disk" and not ranks and committed == step and not self._training.has_ended
        self.step_has_ended = not metadata(state).get("stopped_in_the_commit") and not was_interrupted
        kind = "saved state" if source == "disk" else "snapshot"
        return f"continued from the {kind} of step {step}" if found else "started with a new state"

    def _load_found(self, found: Found) -> None:
        wanted = self.state.settings.first | self.seeding.described()
        try:
            self._load(found.state, is_borrowed=True)
        except (KeyError, RuntimeError, ValueError) as error:
            raise RuntimeError(
                f"the saved state of step {found.step} does not fit what build() returns ({type(error).__name__}: "
                f"{error}): continue with the program that has saved it, or name another directory in call.live()"
            ) from error
        saved = metadata(found.state)
        if of_ranks := saved.get("workers_of_ranks", [saved["workers"]] if "workers" in saved else []):
            self.workers.keep(found.step, of_ranks[self._rank % len(of_ranks)])
        if not found.is_snapshot:
            self.positions.saved = saved.get("positions")
        else:
            self.positions.go_back(found.step, own := saved.get("own_positions", []))
            if found.source == "disk":
                # A rank that loses its host would otherwise load all batches since step 0 again.
                self.positions.saved = found.step, gather(own)
            if "generators" in saved:
                put_back_random_numbers(saved["generators"][-1])
        # The ranks were told about it when they began to differ.
        self.give_own_parts(next((RankDifference(name, "") for name in saved.get("differing", ())), None))
        if self._run.continues_earlier_run and self._rank == 0:
            saved_settings = self.state.settings.first | self.seeding.described()
            origin = f"step {found.step}, which is saved in {self._training.directory}"
            name_continuation(origin, wanted, saved_settings)

    def _load(self, state: Mapping[str, Any], *, is_borrowed: bool = False) -> None:
        self.state.load(state, is_borrowed=is_borrowed)
        self.computed_in = metadata(state).get("attempt")
        self.seeding.load(metadata(state).get("seeds"))

    def _begin(self, step: int) -> None:
        self.step, self.phase = step, StatePhase.WHOLE
        if self._kept or not self._call.kept_live:
            self._call.kept_live = self

    # --- the end of a step ---------------------------------------------------------------------------------

    @property
    def is_in_step(self) -> bool:
        """Whether a step has begun and is not committed yet."""
        return self.step == self.open_step

    def update(self) -> None:
        """Runs the update functions passed to the last commit, and advances the step."""
        before = _collectives_begun()
        self.phase = StatePhase.TORN
        for update in self.updates:
            update()
        if _collectives_begun() != before:
            raise RuntimeError(
                f"step {self.step}: a function in live.commit() has communicated with other ranks, which can't be "
                "repeated after a failure: call it before commit"
            )
        self.updates, self.after_loop = (), None
        self.state.buffers.keep()
        self.state.settings.keep()
        self.computed_in = self._attempt
        self.step += 1
        self.own.keep(Moment.COMMITTED, self.step)
        self.phase = StatePhase.WHOLE

    def packed(self) -> PackedState:
        return self.state.packed() | entries(
            attempt=self.computed_in, differing=list(self.differing), seeds=self.seeding.packed()
        )

    def for_snapshot(self) -> PackedState:
        state = self.packed() | entries(
            own_positions=self.positions.packed(self.step),
            workers=self.workers.at(self.step) or [],
            stopped_in_the_commit=self.stops,
        )
        if self.seeding.seed is None:
            state |= entries(generators=(self._rank, len(self.parts), get_random_numbers()))
        return state

    def of_all_ranks(self) -> PackedState:
        workers = gather(self.workers.at(self.step) or [])
        return entries(
            positions=self.positions.save(self.step), of_each_rank=self.own.to_save(), stopped_in_the_commit=self.stops
        ) | (entries(workers_of_ranks=workers) if any(workers) else {})

    def own_part(self) -> PackedState:
        state = self.packed()
        if not self.parts[self._rank]:
            # So two runs with the same result write the same file.
            del state[KEYS["attempt"]]
        return state

    def check_savable(self) -> None:
        """Raises a TypeError if a value in the state can't be saved, so that this shows before the first fault."""
        if not self._is_savable:
            pack(self.for_snapshot())
            self._is_savable = True

    def give_own_parts(self, difference: RankDifference | None) -> None:
        """Stops treating ranks as replicas if ``difference`` is set, so that no rank receives another's state."""
        if difference is None or self.differing:
            return
        self.differing = [difference.name]
        self.parts = [(*shard, rank) for rank, shard in enumerate(self._shards)]
        if self._rank == 0 and difference.how:
            tell_user(
                f"{difference.how}, so each rank keeps a state of its own, and the loss of one may repeat a step. If "
                "the ranks should be equal: seed them alike in build(), compute the loss with the model in "
                "DistributedDataParallel, and give them the same learning rate"
            )

    # --- after a fault -------------------------------------------------------------------------------------

    def close_loaders(self) -> None:
        """Releases the loaders of the interrupted function, which creates new loaders when it restarts."""
        self.positions.close()

    def report(self) -> InMemory:
        """Describes the state that this rank has in memory, for the other ranks."""
        # The code after the loop may have loaded the best weights, or merged adapters, and it runs again.
        is_changed = self.after_loop and self.after_loop.changed()
        phase = StatePhase.TORN if is_changed or self._run.is_refused else self.phase
        part, has_own_objects = self.parts[self._rank], bool(self.own.copied)
        return InMemory(phase, self.step, part, self.parts, self._rank == 0, has_own_objects, self.differing)

    def _go_back(self, *, updates: bool) -> None:
        """Completes or undoes the interrupted step."""
        self.state.restore_parameters()
        if updates:
            self.own.put_back_values()
            with self._call.atomic():
                # A schedule that Accelerate has prepared must see the old number of ranks.
                now = frameworks.accelerate_settings()
                frameworks.set_accelerate_settings(self.accelerate_rules.settings)
                try:
                    self.update()
                finally:
                    frameworks.set_accelerate_settings(now)
        self.state.settings.put_back()
        self.state.undo_forward()

    def _fits(self, build: Build) -> bool:
        """Whether the restarted function can reuse this state's objects instead of calling ``build`` again."""
        if self.state.is_sharded:
            # They refer to the process groups of the last iteration, which are gone.
            return False
        # If build only hands on objects of the function, then the function may have made new ones.
        return not self._shared or self._shared == shared_with(build, self.state.objects.values())


def _collectives_begun() -> int:
    """Returns the number of collectives that this process has launched in its foreground process groups."""
    return nccl.collectives_begun(foreground_groups())
