"""A training state that survives faults in the memory of the other ranks."""

from __future__ import annotations

import gc
import logging
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import EllipsisType, FrameType
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from seamark import gpu
from seamark.checkpoints import CheckpointError
from seamark.environment import NODE
from seamark.inprocess import nccl
from seamark.inprocess.exceptions import RestartInterrupt
from seamark.live import equal_ranks
from seamark.live.accelerate_rules import AccelerateRules
from seamark.live.agreement import InMemory, Introduction, Shard, agree
from seamark.live.between_loops import IdleParameters, name_carried, name_continuation
from seamark.live.building import build_to_load
from seamark.live.data import Batch, Batches
from seamark.live.group import connect_ahead, gather, total
from seamark.live.loop_source import Loop
from seamark.live.misuse import StepChecks, Updates
from seamark.live.own_state import OF_EACH_RANK, Moment, OwnState
from seamark.live.plain import local
from seamark.live.plan import Phase, Plan
from seamark.live.positions import Positions
from seamark.live.reach import shared_with, variables_of
from seamark.live.restoring import StateReader
from seamark.live.saved import ATTEMPT, SavedStates, committed_steps
from seamark.live.seeding import SEEDS, Seeding
from seamark.live.state import TrainingState
from seamark.live.trainings import OpenTraining
from seamark.live.transfer import Arrival, send_state
from seamark.notices import tell_user
from seamark.preemption import EXIT_CODE, end_at_sigterm, preempted
from seamark.replicas.state_format import pack

if TYPE_CHECKING:
    from seamark.inprocess.call_wrapper import CallWrapper

log = logging.getLogger("seamark.live")

POSITIONS = " positions"
"""The positions of all ranks in their data, in a saved state."""

STOPPED = " stopped in the commit"
"""In a saved state: True if ranks have ended before the code after the commit."""

VOTE_BITS = 20
"""For each count in the vote. They are all in one number, because Gloo sends messages for each element."""

Build = Callable[[], Mapping[str, Any]]


class Live:
    """The state of a training, made by `CallWrapper.live`. The objects of ``build`` are attributes: ``live.model``.

    After a fault, the ranks that live keep their objects, and a new process gets the state from another rank. No
    committed step is lost or repeated.
    """

    state: TrainingState

    def __init__(
        self, call: CallWrapper, build: Build, directory: str, *, every: int, seed: int | EllipsisType | None
    ) -> None:
        if every < 1:
            raise ValueError(f"every must be 1 or more, not {every}")
        self._call = call
        self._every = every
        self._updates: Updates = ()
        self._phase = Phase.EMPTY
        self.step = 0
        """The next step to compute."""
        self._open_step = -1
        self._ends = False
        """This process ends, because it got SIGTERM and its state is saved."""
        self._is_first: bool = dist.get_rank() == 0
        self._loop_has_ended = self._has_passed_a_loop = False
        self._idle: IdleParameters | None = None
        earlier = call.trainings[1] if call.trainings[0] == call.iteration else 0
        call.trainings = call.iteration, earlier + 1
        place = call.number, earlier
        self._training: OpenTraining = OpenTraining(
            place, os.fspath(directory or ""), after_restart=call.state.restarts > 0
        )
        if call.kept_live and call.kept_live._training.number < self._training.number:
            call.kept_live = None
        self._get_state(build, seed)
        self._is_resuming = self.step > 0
        """The script has yet to come to the loop in which the training goes on."""
        self._is_tensor_parallel = self.state.is_tensor_parallel()
        self.state.settings.unfreeze()
        self._idle = IdleParameters(self.state)
        # The checks must not refer to this object: its memory has to be free as soon as a new one replaces it.
        state, own = self.state, self._own
        self._checks = StepChecks(state, lambda: state.other_states(but=own.copied | own.values))
        equal_ranks.before_each_new_ddp(self._before_new_ddp)
        if nccl.groups():
            self.state.back_up_parameters()
            connect_ahead(self.state.all_parameters(), lambda: call.is_given_up)
        self._seeding.before_setup(self.step)
        call.stamp("state_ready")

    def _get_state(self, build: Build, seed: int | EllipsisType | None) -> None:
        """Takes the state from this process, from another rank or from a saved step, or begins a new one."""
        began, call, rank, memory = time.monotonic(), self._call, dist.get_rank(), self._training.memory
        kept = call.kept_live if call.kept_live and call.kept_live._training.number == self._training.number else None
        restarted = kept is not None
        self._is_plain: bool = kept is not None and kept._is_plain
        """Whether the state can be sent and saved: it consists of tensors and plain data."""
        self._positions: Positions = Positions(memory, kept._positions if kept else None)
        own = Introduction(
            memory=kept.report() if kept else InMemory(),
            committed=committed_steps(memory),
            host=os.environ.get(NODE, ""),
            pid=os.getpid(),
            random_id=secrets.token_hex(8),
        )
        plan, parts, hosts, pids, committed, self._attempt = agree(gather(own))
        call.stamp("state_agreed")
        self._training.begin()
        if kept and (plan.step is None or rank in plan.sources):
            # This rank gets a new state: first free the memory of the old one.
            kept = call.kept_live = None
        # To build a sharded model, all ranks have to communicate. A whole one can travel before it is built here.
        gets_whole_model = rank in plan.sources and parts[rank] == ()
        arrival = None
        if gets_whole_model and hosts[plan.sources[rank]] != hosts[rank]:
            arrival = Arrival(plan.sources[rank])
        self._seeding: Seeding = kept._seeding if kept else Seeding(seed)
        self._shared: set[int] = set()
        """The objects of the state that the script has not only through this one, by their ids."""
        if kept and kept._go_back(updates=rank in plan.updating, build=build):
            self.state, self._shared = kept.state, kept._shared
        else:
            self._training.repeat_random_numbers()
            # Without a seed, the script's later random numbers depend on those that build has drawn.
            self.state = build_to_load(build) if gets_whole_model and seed is not None else TrainingState(build())
            self._shared = shared_with(build, self.state.objects.values())
            self._seeding.after_build()
        self._computed_in: str | None = kept._computed_in if kept else None
        """The attempt that has computed the last step of the state."""
        if plan.step is not None and parts[rank] and not all(gather(self._has_part(kept, parts[rank]))):
            # All ranks continue from the saved state, which can be divided in any way.
            plan = Plan(None, why="the model is divided in another way than before")
            if kept:
                kept = call.kept_live = None
        elif kept and kept.state is not self.state:
            self.state.load(kept.state.packed())
        self.accelerate_rules: AccelerateRules = AccelerateRules(self.state)
        self._parts: list[Shard] = parts if plan.step is not None else gather(self.state.shard)
        """By rank: the part of the model that it has."""
        self._saved = SavedStates(self._training.directory, memory, self._parts, hosts)
        own_objects = self.state.of_this_rank() | self._seeding.to_keep()
        self._own: OwnState = OwnState(own_objects, memory, kept._own if kept else None)
        if kept:
            # Before the transfers, so that another fault finds this state.
            self._begin(plan)
        kept = None
        if restarted and self.state.is_sharded and gpu.is_used():
            # The old objects refer to each other, and the GPU may have no room for them in a step.
            gc.collect()
        reader = StateReader(self._training.directory, memory, self._parts)
        saved: Mapping[str, Any] | None = None
        if plan.step is None:
            plan, saved = self._restore(plan, reader)
        for to, source in plan.sources.items():
            if rank == source:
                send_state(self._packed(), to, reader=pids[to] if hosts[to] == hosts[rank] else 0)
            elif rank == to:
                self._load((arrival or Arrival(source, self.state.memory())).state())
                # The process that was here before has passed the checks of its first commit.
                self._is_plain = True
        self.state.undo_forward()
        step = plan.step or 0
        if saved is None:
            self._begin(plan)
            self._step_has_ended = self._own.recover(step)
        else:
            self._own.start_from(step, saved.get(OF_EACH_RANK))
            self._begin(plan)
            was_interrupted = committed == step and not self._training.has_ended
            self._step_has_ended = not saved.get(STOPPED) and not was_interrupted
        self._training.mark(step, has_ended=self._training.has_ended)
        call.repeated_steps = max(0, committed - step) if committed else -1
        if rank == 0 and (restarted or step or reader.left_out):
            log.warning("step %d: %s (%.2f s)", step, plan.why, time.monotonic() - began)

    def _has_part(self, kept: Live | None, part: Shard) -> bool:
        """Whether `build` has divided the model as the plan says, and as this rank had it before the fault."""
        shapes = [
            [local(one).shape for parameters in state.parameters.values() for one in parameters.values()]
            for state in (self.state, kept.state if kept else self.state)
        ]
        return self.state.shard == part and shapes[0] == shapes[1]

    def __getattr__(self, name: str) -> Any:
        state = self.__dict__.get("state")
        if state is None or name not in state.objects:
            raise AttributeError(f"build() returned no {name!r}")
        return state.objects[name]

    def _packed(self) -> dict[str, Any]:
        return {**self.state.packed(), ATTEMPT: self._computed_in, SEEDS: self._seeding.packed()}

    def _load(self, state: Mapping[str, Any]) -> None:
        self.state.load(state)
        self._computed_in = state.get(ATTEMPT)
        self._seeding.load(state.get(SEEDS))

    def _begin(self, plan: Plan) -> None:
        self.step, self._phase = plan.step or 0, Phase.WHOLE
        # After a fault in a later training, the script comes to this one first.
        if not self._call.kept_live or self._call.kept_live._training.number == self._training.number:
            self._call.kept_live = self

    # --- the loop ------------------------------------------------------------------------------------------

    def steps(self, until: int) -> Iterator[int]:
        """The steps that are left, from 0 to ``until``. Call `commit` once in each, or skip it on all ranks.

        Random numbers of torch, numpy and ``random`` depend only on the seed, the step and the rank, so that a repeated
        step gives the same result. With ``call.live(..., seed=None)`` the generators run on.

        Raises:
            RuntimeError: no step was committed, or parameters, hyperparameters or a schedule were changed outside of
                ``commit``. Such a change ends the job, as `RestartAbort` does.
            CheckpointError: the last step can't be saved in the directory.
        """
        return self._steps(until, sys._getframe(1))

    def _steps(self, until: int, caller: FrameType) -> Iterator[int]:
        self._begin_loop(until, caller)
        del caller
        first, skipped = self.step, 0
        try:
            while self.step < until:
                step = self._open_step = self.step
                is_thorough = self._is_thorough()
                self._seeding.before_step(step, is_tensor_parallel=self._is_tensor_parallel, is_watched=is_thorough)
                self._checks.begin_step(is_thorough=is_thorough)
                yield step
                if self.step == step:
                    skipped += 1
                    self._commit((), skips=True)
                self._checks.end_step(step)
                self._own.keep(Moment.BEGIN, self.step)
                if self._own.values and self.step % self._every == 0:
                    # Only now, because an evaluation after the commit may have changed a value.
                    self._save()
            if first == 0 and skipped == until > 0:
                raise RuntimeError(
                    "each step ended without live.commit(): end a step with the functions that change the state, as "
                    "in live.commit(live.optimizer.step, live.optimizer.zero_grad)"
                )
            if self.step == until:
                self._end_loop(has_computed=first < until)
        finally:
            # Also if a fault ends the loop: then the other ranks have the state.
            if not self._ends:
                end_at_sigterm()

    def _begin_loop(self, until: int, caller: FrameType) -> None:
        """Checks the script's code before the loop, and undoes what it has done a second time."""
        self.state.follow_models()
        self.state.settings.freeze_again()
        variables, where = variables_of(caller), (caller.f_code.co_filename, caller.f_lineno)
        if self._is_resuming:
            if self._is_first:
                self._name_losses(until, Loop.at(*where), variables)
            if self.step <= until:
                self._is_resuming = False
                self._own.undo_setup()
                self.state.buffers.put_back()
                # At the begin of a run, the script may override a saved setting.
                if self.step != self._training.first_step:
                    self.state.settings.put_back()
        elif self.step >= until > 0 and self._is_first:
            tell_user(
                "a live.steps(N) makes no step, because the training is at step N or later. N counts from the begin "
                "of the training: give each further loop a higher one"
            )
        if self.step < until:
            idle, self._idle, self._loop_has_ended = self._idle, None, False
            if idle and (self.step or not Loop.at(*where).setup_asks_for_step):
                idle.check(self.step, self._raise_if_interrupted)
            if idle and self.step == 0:
                equal_ranks.make_equal(self.state, self._parts, idle.checksums, is_seeded=self._seeding.script_has_seed)
                self._seeding.before_first_step()
            self._training.mark(self.step, has_ended=False)
        self._checks.begin_loop(variables.values() if self.step < until else ())

    def _name_losses(self, until: int, loop: Loop, variables: Mapping[str, Any]) -> None:
        """Tells the user what a training that goes on does not get back."""
        if self.step > until and not self._has_passed_a_loop:
            self._has_passed_a_loop = True
            tell_user(
                f"the state is that of step {self.step}, later than the end of live.steps({until}): that loop makes no "
                "step, and the code after it runs with the later weights"
            )
        elif self.step == until == self._training.first_step:
            tell_user(f"this run makes no step in live.steps({until}), because the saved training is that far already")
        if self.step <= until and not self._step_has_ended and loop.has_code_after_commit:
            tell_user(
                f"the code after live.commit() may not have run in step {self.step - 1}, and is not repeated. If it "
                "evaluates, saves or stops the training, move it to the begin of the step"
            )
        restored = {id(self), *map(id, self.state.objects.values())}
        restored |= {
            id(one) for value in self.state.objects.values() if isinstance(value, dict) for one in value.values()
        }
        name_carried(loop, variables, lambda one: id(one) in restored or isinstance(one, Batches))

    def _end_loop(self, *, has_computed: bool) -> None:
        if has_computed:
            self._compare_ranks()
            self._checks.name_what_is_not_restored()
        self._save_last_step()
        if self.step:
            self._idle, self._loop_has_ended = IdleParameters(self.state), True
        self._training.mark(self.step, has_ended=True)
        self._seeding.after_loop(self.step)

    def _is_thorough(self) -> bool:
        """Whether this step compares values, which takes time: steps 0, 1, 2, 4, 8 and so on of a run do."""
        done = self.step - (self._training.first_step or 0)
        return done & (done - 1) == 0

    def _compare_ranks(self) -> None:
        self._own.compare()
        others = self.state.other_states(but=self._own.copied | self._own.values)
        equal_ranks.check_still_equal(self.state, self._parts, self.step, others)

    def _before_new_ddp(self) -> None:
        if self._open_step >= 0 and self._idle is None and self._phase is Phase.WHOLE:
            self._checks.before_new_ddp(self.step)
            if nccl.groups():
                self.state.back_up_parameters()

    def data(self, loader: Iterable[Batch]) -> Batches[Batch]:
        """The batches of a DataLoader, epoch after epoch. After a fault they go on where the step began::

            batches = live.data(loader)
            for step in live.steps(1000):
                inputs, targets = next(batches)

        Call it before the first step, on all ranks, with the same loaders in the same order.

        Args:
            loader: each rank's own loader. One with ``state_dict``, as torchdata's ``StatefulDataLoader``, continues at
                once. With another one, the batches of the epoch are loaded again and left out.
        """
        if self._open_step >= 0:
            raise RuntimeError("call live.data() before the first step")
        return self._positions.open(loader, self.step, self._seeding.seed)

    def commit(self, *updates: Callable[[], object]) -> None:
        """Ends the step on all ranks, or on none.

        Args:
            updates: the functions that change the state, in order, such as ``live.optimizer.step`` and
                ``live.schedule.step``. They run once all ranks have complete gradients, and no restart interrupts them.
                They must not communicate: clip gradients before.

        Raises:
            TypeError: an update is not a function, or a ``state_dict`` has other things than tensors and plain data.
            RuntimeError: parameters were changed outside of ``commit``, an update has communicated or belongs to an
                object that ``build`` has not returned, there are gradients but no updates, or this is not the one
                ``commit`` of a step of ``live.steps``.
        """
        if not self.is_in_step:
            raise RuntimeError(
                "call live.commit() once in each step of live.steps(): give a second update its own step"
            )
        if not all(map(callable, updates)):
            raise TypeError("live.commit() takes functions: pass live.optimizer.step, not live.optimizer.step()")
        if not updates and self.state.gradients():
            raise RuntimeError(
                f"live.commit() got no functions, but step {self.step} has gradients, which a fault would delete: to "
                "add up gradients, call backward() several times in one step. To skip a step, don't commit it"
            )
        self._commit(updates, skips=False)

    def _commit(self, updates: Updates, *, skips: bool) -> None:
        self._checks.before_commit(self.step, updates)
        if not skips:
            self.accelerate_rules.before_commit(self.step)
        self._seeding.name_difference()
        self._positions.keep(self.step + 1)
        self._own.keep(Moment.VOTE, self.step)
        if self._is_thorough():
            self._compare_ranks()
        self._updates = updates
        all_ready, host_goes_away = self._vote(ready=self.state.buffers.share(), skips=skips)
        if not all_ready:
            self._phase = Phase.WHOLE
            self.state.buffers.share_new_changes()
            _, host_goes_away = self._vote(ready=True, skips=skips)
        self.state.drop_backup()
        with self._call.atomic():
            self.update()
        self._checks.after_commit()
        if not skips:
            self.accelerate_rules.after_commit(self.step - 1)
        if not self._is_plain and not skips:
            # Raises a TypeError that names the value. Without this check, the first fault or restart would show it.
            pack({**self.state.packed(), POSITIONS: self._positions.plain(self.step)})
            self._is_plain = True
        self._saved.note(self.step)
        if host_goes_away or (self.step % self._every == 0 and not self._own.values):
            self._save(stops=host_goes_away)
        outcome = self._saved.outcome(self.step, self._computed_in) if host_goes_away else ""
        self._call.committed(self.step)
        if host_goes_away and preempted():
            log.warning("step %d: %s, and this process ends, because it got SIGTERM", self.step, outcome)
            self._ends = True
            sys.exit(EXIT_CODE)
        if host_goes_away:
            # A signal that comes later finds everything saved.
            end_at_sigterm()

    @property
    def is_in_step(self) -> bool:
        """Whether a step has begun and is not committed yet."""
        return self.step == self._open_step

    def update(self) -> None:
        """Applies the functions of the last `commit`."""
        before = _collectives_begun()
        self._phase = Phase.TORN
        for update in self._updates:
            update()
        if _collectives_begun() != before:
            raise RuntimeError(
                f"step {self.step}: a function in live.commit() has communicated with other ranks, which can't be "
                "repeated after a fault: call it before commit"
            )
        self._updates = ()
        self.state.buffers.keep()
        self.state.settings.keep()
        self.state.begin_step()
        self._computed_in = self._attempt
        self.step += 1
        self._own.keep(Moment.COMMITTED, self.step)
        self._phase = Phase.WHOLE

    def _vote(self, *, ready: bool, skips: bool) -> tuple[bool, bool]:
        """Waits until all ranks have complete gradients.

        Args:
            ready: whether this rank has the buffers of rank 0, as far as it can tell.
            skips: whether it has ended the step without a commit.

        Returns:
            Whether all ranks are ready, and whether one of them has to end (SIGTERM).
        """
        self._raise_if_interrupted()
        if ready:
            self._phase = Phase.READY
        # Signals arrive in the main thread, and only there a handler can be installed.
        ends = threading.current_thread() is threading.main_thread() and preempted()
        counts = total(sum(int(yes) << VOTE_BITS * place for place, yes in enumerate((not ready, ends, skips))))
        not_ready, ending, skipping = ((counts >> VOTE_BITS * place) % 2**VOTE_BITS for place in range(3))
        if 0 < skipping < dist.get_world_size():
            raise equal_ranks.RanksDiffer(
                f"{skipping} of {dist.get_world_size()} ranks have ended step {self.step} without live.commit(): to "
                "skip a step, let the ranks agree on it, for example by an all_reduce of the loss"
            )
        return not_ready == 0, ending > 0

    def _raise_if_interrupted(self) -> None:
        """Returns when the collectives on the GPU have ended, and not by an abort."""
        if nccl.groups():
            gpu.synchronize()
            if self._call.is_given_up:
                raise RestartInterrupt

    def _save(self, *, stops: bool = False) -> None:
        more = {POSITIONS: self._positions.save(self.step), OF_EACH_RANK: self._own.to_save(), STOPPED: stops}
        # Not interrupted: starting a thread takes locks of Python's own, which an interrupt would leave locked.
        with self._call.atomic(), self._call.saving():
            self._saved.save(self.step, {**self._packed(), **more})

    def _save_last_step(self) -> None:
        """Saves the result of the training, also if a fault has interrupted the save of its commit."""
        if not self._training.directory and self.step % self._every:
            self._save()
        if self.step and self._saved.why_missing(self.step, self._computed_in):
            self._save()
            if why := self._saved.why_missing(self.step, self._computed_in):
                raise CheckpointError(f"step {self.step}, the last one, is not saved: {why}")

    # --- after a fault -------------------------------------------------------------------------------------

    def close_loaders(self) -> None:
        """Lets go of the loaders of the interrupted function, which makes new ones."""
        self._positions.close()

    def report(self) -> InMemory:
        """What this rank has in memory."""
        # The code after the loop may have loaded the best weights, or merged adapters, and it runs again.
        phase = Phase.TORN if self._loop_has_ended and self._idle and self._idle.changed() else self._phase
        return InMemory(phase, self.step, self.state.shard, self._parts, was_rank_0=self._is_first)

    def _go_back(self, *, updates: bool, build: Build) -> bool:
        """Completes or undoes the interrupted step. Returns whether the script can go on with the same objects."""
        self.state.restore_parameters()
        if updates:
            with self._call.atomic(), self.accelerate_rules.as_at_the_commit():
                self.update()
        self.state.settings.put_back()
        self.state.undo_forward()
        # Sharded objects refer to the process groups of the last iteration, which are gone. And if build has only
        # handed on objects of the function, then the function has made new ones.
        is_outdated = self._shared and self._shared != shared_with(build, self.state.objects.values())
        return not self.state.is_sharded and not is_outdated

    def _restore(self, lost: Plan, reader: StateReader) -> tuple[Plan, Mapping[str, Any]]:
        """Reads the newest saved state. Without one, each rank begins with the objects that it has built.

        Returns:
            The plan, and what the saved state has beside the objects.
        """
        equal_ranks.check_names(self.state, self._parts)
        self._seeding.take_from_script()
        self._computed_in = None
        found = reader.read_newest(self.state.packed)
        if found is None:
            return Plan(0, why=f"{lost.why}: started with a new state"), {}
        step, state = found
        wanted = self.state.settings.first | self._seeding.described()
        if state is not None:
            try:
                self._load(state)
            except (KeyError, RuntimeError, ValueError) as error:
                raise RuntimeError(
                    f"the saved state of step {step} does not fit what build() returns ({type(error).__name__}: "
                    f"{error}): continue with the program that has saved it, or name another directory in call.live()"
                ) from error
            self._positions.saved = state.get(POSITIONS)
        has_state, stopped = zip(*gather((state is not None, state and state.get(STOPPED))), strict=True)
        if self._training.first_step is None and dist.get_rank() == has_state.index(True):
            saved = self.state.settings.first | self._seeding.described()
            name_continuation(step, self._training.directory or "memory", wanted, saved)
        first: dict[Shard, int] = {}
        for rank, shard in enumerate(self._parts):
            if has_state[rank]:
                first.setdefault(shard, rank)
        sources = {rank: first[shard] for rank, shard in enumerate(self._parts) if first[shard] != rank}
        plan = Plan(step, sources=sources, why=f"{lost.why}: continued from the saved state of step {step}")
        return plan, {OF_EACH_RANK: state and state.get(OF_EACH_RANK), STOPPED: any(stopped)}


def _collectives_begun() -> int:
    """How many collectives this process has begun in its process groups."""
    return nccl.collectives_begun(dist.distributed_c10d._world.pg_map)
