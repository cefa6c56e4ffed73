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
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from seamark import gpu
from seamark.checkpoints import CheckpointError
from seamark.environment import NODE
from seamark.inprocess import nccl
from seamark.inprocess.exceptions import RestartInterrupt
from seamark.live.accelerate_rules import AccelerateRules
from seamark.live.agreement import InMemory, Introduction, Shard, agree
from seamark.live.building import build_to_load
from seamark.live.data import Batch, Batches
from seamark.live.group import connect_ahead, gather, total
from seamark.live.misuse import LeftGradients, OtherObjects, check_owners, check_parameters, check_settings
from seamark.live.plain import local
from seamark.live.plan import Phase, Plan
from seamark.live.positions import Positions
from seamark.live.random_numbers import BEFORE_STEPS, set_random_numbers
from seamark.live.restoring import StateReader
from seamark.live.saved import ATTEMPT, SavedStates, committed_steps, host_memory
from seamark.live.state import TrainingState
from seamark.live.transfer import Arrival, send_state
from seamark.preemption import EXIT_CODE, end_at_sigterm, preempted
from seamark.replicas.state_format import pack

if TYPE_CHECKING:
    from seamark.inprocess.call_wrapper import CallWrapper

log = logging.getLogger("seamark.live")

POSITIONS = " positions"
"""The positions of all ranks in their data, in a saved state."""


class Live:
    """The state of a training, made by `CallWrapper.live`. The objects of ``build`` are attributes: ``live.model``.

    After a fault, the ranks that live keep their objects, and a new process gets the state from another rank. No
    committed step is lost or repeated.
    """

    def __init__(
        self,
        call: CallWrapper,
        build: Callable[[], Mapping[str, Any]],
        directory: str,
        *,
        every: int,
        seed: int | None,
    ) -> None:
        if every < 1:
            raise ValueError(f"every must be 1 or more, not {every}")
        began = time.monotonic()
        self._call = call
        self._every = every
        self._seed = seed
        self._updates: tuple[Callable[[], object], ...] = ()
        self._phase = Phase.EMPTY
        self.step = 0
        """The next step to compute."""
        self._open_step = -1
        self._others: OtherObjects | None = None
        self._directory = directory
        self._ends = False
        """This process ends, because it got SIGTERM and its state is saved."""
        rank = dist.get_rank()
        self._is_first: bool = rank == 0
        kept = call.kept_live
        self._is_plain: bool = kept is not None and kept._is_plain
        """Whether the state can be sent and saved: it consists of tensors and plain data."""
        restarted = kept is not None
        memory = host_memory()
        self._positions: Positions = Positions(memory, kept._positions if kept else None)
        own = Introduction(
            memory=kept.report() if kept else InMemory(),
            committed=committed_steps(memory),
            host=os.environ.get(NODE, ""),
            pid=os.getpid(),
            random_id=secrets.token_hex(8),
        )
        plan, parts, hosts, pids, committed, self._attempt = agree(gather(own), uses_nccl=bool(nccl.groups()))
        call.stamp("state_agreed")
        if plan.step is None or rank in plan.sources:
            # This rank gets a new state: first free the memory of the old one.
            kept = call.kept_live = None
        # To build a sharded model, all ranks have to communicate. A whole one can travel before it is built here.
        gets_whole_model = rank in plan.sources and parts[rank] == ()
        arrival = None
        if gets_whole_model and hosts[plan.sources[rank]] != hosts[rank]:
            arrival = Arrival(plan.sources[rank])
        if kept:
            self.state = _kept_state(kept, rank in plan.updating, build)
        else:
            self.state = build_to_load(build) if gets_whole_model else TrainingState(build())
        self._computed_in: str | None = kept._computed_in if kept else None
        """The attempt that has computed the last step of the state."""
        if plan.step is not None and parts[rank] and not all(gather(self._has_part(kept, parts[rank]))):
            # All ranks continue from the saved state, which can be divided in any way.
            plan = Plan(None, why="the model is divided in another way than before")
            kept = call.kept_live = None
        elif kept and kept.state is not self.state:
            self.state.load(kept.state.packed())
        self.accelerate_rules: AccelerateRules = AccelerateRules(self.state)
        self._parts: list[Shard] = parts if plan.step is not None else gather(self.state.shard)
        """By rank: the part of the model that it has."""
        self._saved = SavedStates(directory, memory, self._parts, hosts)
        if kept:
            # Before the transfers, so that another fault finds this state.
            self._begin(plan)
        kept = None
        if restarted and self.state.is_sharded and gpu.is_used():
            # The old objects refer to each other, and the GPU may have no room for them in a step.
            gc.collect()
        reader = StateReader(directory, memory, self._parts)
        if plan.step is None:
            plan = self._restore(plan, reader)
        for to, source in plan.sources.items():
            if rank == source:
                send_state(self._packed(), to, reader=pids[to] if hosts[to] == hosts[rank] else 0)
            elif rank == to:
                self._load((arrival or Arrival(source, self.state.memory())).state())
                # The process that was here before has passed the checks of its first commit.
                self._is_plain = plan.step != 0
        self.state.undo_forward()
        self.state.settings.unfreeze()
        self._left_gradients = LeftGradients(self.state)
        if nccl.groups():
            self.state.back_up_parameters()
        self._begin(plan)
        if nccl.groups():
            connect_ahead(self.state.all_parameters(), lambda: call.is_given_up)
        if seed is not None:
            # What the function draws before its first step, such as a split of the data, is the same after a restart.
            set_random_numbers(seed, BEFORE_STEPS, 0)
        call.repeated_steps = max(0, committed - self.step) if committed else -1
        call.stamp("state_ready")
        if rank == 0 and (restarted or plan.step or reader.left_out):
            log.warning("step %d: %s (%.2f s)", self.step, plan.why, time.monotonic() - began)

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
        return {**self.state.packed(), ATTEMPT: self._computed_in}

    def _load(self, state: Mapping[str, Any]) -> None:
        self.state.load(state)
        self._computed_in = state.get(ATTEMPT)

    def _begin(self, plan: Plan) -> None:
        self.step, self._phase = plan.step or 0, Phase.WHOLE
        self._call.kept_live = self

    # --- the loop ------------------------------------------------------------------------------------------

    def steps(self, until: int) -> Iterator[int]:
        """The steps that are left, from 0 to ``until``. Call `commit` once in each.

        Random numbers of torch, numpy and ``random`` depend only on the step and the rank, so that a repeated step
        gives the same result. ``call.live(..., seed=None)`` leaves the generators alone.

        Raises:
            RuntimeError: a step ended without ``commit``, or parameters, hyperparameters or a schedule were changed
                after it. Such a change ends the job, as `RestartAbort` does.
            CheckpointError: the last step can't be saved in the directory.
        """
        self.state.follow_models()
        self.state.settings.freeze_again()
        self.state.begin_step()
        if self.step > until and self._is_first:
            log.warning("the state is that of step %d, later than the end of live.steps(%d)", self.step, until)
        try:
            while self.step < until:
                step = self.step
                if self._seed is not None:
                    set_random_numbers(self._seed, step, dist.get_rank())
                self._others = None if self._is_plain else OtherObjects(self.state)
                self._open_step = step
                yield step
                if self.step == step:
                    raise RuntimeError(
                        f"step {step} ended without live.commit(): end each step with the functions that change the "
                        "state, as in live.commit(live.optimizer.step, live.optimizer.zero_grad)"
                    )
                check_parameters(self.state, step)
                check_settings(self.state, step)
                if self._others:
                    self._others.warn_of_changes()
            if self.step == until:
                self._save_last_step()
        finally:
            # Also if a fault ends the loop: then the other ranks have the state.
            if not self._ends:
                end_at_sigterm()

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
        return self._positions.open(loader, self.step, self._seed)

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
        if not self._is_plain:
            check_owners(self.state, updates)
        if not updates and self.state.gradients():
            raise RuntimeError(
                f"live.commit() got no functions, but step {self.step} has gradients, which a fault would delete: to "
                "add up gradients, call backward() several times in one step"
            )
        check_parameters(self.state, self.step)
        if self._others:
            self._others.warn_of_changes()
        self._left_gradients.before_commit(self.step)
        self.accelerate_rules.before_commit(self.step)
        self._positions.keep(self.step + 1)
        self._updates = updates
        all_ready, host_goes_away = self._vote(ready=self.state.buffers.share())
        if not all_ready:
            self._phase = Phase.WHOLE
            self.state.buffers.share_new_changes()
            _, host_goes_away = self._vote(ready=True)
        self.state.drop_backup()
        with self._call.atomic():
            self.update()
        self._left_gradients.after_commit()
        self.accelerate_rules.after_commit(self.step - 1)
        if not self._is_plain:
            # Raises a TypeError that names the value. Without this check, the first fault or restart would show it.
            pack({**self.state.packed(), POSITIONS: self._positions.plain(self.step)})
            self._others = OtherObjects(self.state)
            self._is_plain = True
        self._saved.note(self.step)
        if host_goes_away or self.step % self._every == 0:
            self._save()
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
        self._phase = Phase.WHOLE

    def _vote(self, *, ready: bool) -> tuple[bool, bool]:
        """Waits until all ranks have complete gradients.

        Args:
            ready: whether this rank has the buffers of rank 0, as far as it can tell.

        Returns:
            Whether all ranks are ready, and whether one of them has to end (SIGTERM).
        """
        if nccl.groups():
            # The collectives of the gradients must have ended before this rank votes, and not by an abort.
            gpu.synchronize()
            if self._call.is_given_up:
                raise RestartInterrupt
        if ready:
            self._phase = Phase.READY
        # Signals arrive in the main thread, and only there a handler can be installed.
        ends = threading.current_thread() is threading.main_thread() and preempted()
        # Both counts are in one number, because Gloo sends messages for each element.
        ending, not_ready = divmod(total(int(ends) << 32 | int(not ready)), 1 << 32)
        return not_ready == 0, ending > 0

    def _save(self) -> None:
        positions = self._positions.save(self.step)
        # Not interrupted: starting a thread takes locks of Python's own, which an interrupt would leave locked.
        with self._call.atomic(), self._call.saving():
            self._saved.save(self.step, {**self._packed(), POSITIONS: positions})

    def _save_last_step(self) -> None:
        """Saves the result of the training, also if a fault has interrupted the save of its commit."""
        if not self._directory and self.step % self._every:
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
        return InMemory(self._phase, self.step, self.state.shard, self._parts, was_rank_0=self._is_first)

    def _restore(self, lost: Plan, reader: StateReader) -> Plan:
        """Reads the newest saved state. Without one, all ranks begin with the new state of the first rank."""
        found = reader.read_newest(self.state.packed())
        step, state = found if found is not None else (0, None)
        self._computed_in = None
        if state is not None:
            try:
                self._load(state)
            except (KeyError, RuntimeError, ValueError) as error:
                raise RuntimeError(
                    f"the saved state of step {step} does not fit what build() returns ({type(error).__name__}: "
                    f"{error}): continue with the program that has saved it, or name another directory in call.live()"
                ) from error
            self._positions.saved = state.get(POSITIONS)
        has_state = gather(found is None or state is not None)
        first: dict[Shard, int] = {}
        for rank, shard in enumerate(self._parts):
            if has_state[rank]:
                first.setdefault(shard, rank)
        sources = {rank: first[shard] for rank, shard in enumerate(self._parts) if first[shard] != rank}
        how = f"continued from the saved state of step {step}" if found else "started with a new state"
        return Plan(step, sources=sources, why=f"{lost.why}: {how}")


def _kept_state(kept: Live, updates: bool, build: Callable[[], Mapping[str, Any]]) -> TrainingState:
    """The objects that this rank had before the fault; new ones without their state if the model is sharded."""
    kept.state.restore_parameters()
    if updates:
        with kept._call.atomic(), kept.accelerate_rules.as_at_the_commit():
            kept.update()
    kept.state.settings.put_back()
    if not kept.state.is_sharded:
        return kept.state
    # Sharded objects refer to the process groups of the last iteration, which are gone.
    kept.state.undo_forward()
    return TrainingState(build())


def _collectives_begun() -> int:
    """How many collectives this process has begun in its process groups."""
    return nccl.collectives_begun(dist.distributed_c10d._world.pg_map)
