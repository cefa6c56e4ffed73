"""A training state that survives faults in the memory of the other ranks."""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import EllipsisType, FrameType
from typing import Any

import torch.distributed as dist

from seamark._base.exceptions import RestartAbort, RestartInterrupt
from seamark._checks.between_loops import IdleParameters, Resumption
from seamark._checks.commits import StepChecks, Updates
from seamark._checks.loop_source import ForStatement
from seamark._checks.reachable import variables_of
from seamark._state.encoding import pack
from seamark._state.loaders.batches import Batch, Batches
from seamark._state.own_state import Moment
from seamark._state.schema import entries
from seamark._storage.memory.retention import Vote
from seamark._torch import gpu, nccl
from seamark._torch.ddp import before_each_new_ddp
from seamark._torch.group import connect_ahead, total
from seamark._worker.call import Call
from seamark._worker.notices import tell_user
from seamark._worker.preemption import EXIT_CODE, end_at_sigterm, preempted
from seamark.checkpointing.marks import CheckpointError
from seamark.live import equal_ranks
from seamark.live.live_state import Build, LiveState
from seamark.live.plan import StatePhase

log = logging.getLogger("seamark.live")

VOTE_BITS = 20
"""For each count in the vote. They are all in one number, because Gloo sends messages for each element."""


class Live(LiveState):
    """The state of a training, made by `CallWrapper.live`. The objects of ``build`` are attributes: ``live.model``.

    After a fault, the ranks that live keep their objects, and a new process gets the state from another rank. No
    committed step is lost or repeated.
    """

    def __init__(
        self,
        call: Call,
        build: Build,
        directory: str,
        *,
        every: int,
        seed: int | EllipsisType | None,
        max_overhead: float | None = 0.02,
        bad_steps: str | None = None,
    ) -> None:
        if every < 1:
            raise ValueError(f"every must be 1 or more, not {every}")
        super().__init__(call, build, os.fspath(directory or ""), seed, max_overhead, bad_steps)
        self._every = every
        self._ends = False
        """This process ends, because it got SIGTERM and its state is saved."""
        self._stopped_at = -1
        """The step that was saved because another rank got SIGTERM."""
        self._is_tensor_parallel = self.state.is_tensor_parallel()
        self._resumption: Resumption | None = None
        """Until the script has come to the loop in which the training goes on."""
        if self.step:
            is_first = self.step == self._training.first_step
            self._resumption = Resumption(
                self.state, self._own, self.step, is_first_of_run=is_first, has_ended_step=self._step_has_ended
            )
        self.state.settings.unfreeze()
        self._before_loop: IdleParameters | None = IdleParameters(self.state)
        self._checks = StepChecks(self.state, self._own)
        before_each_new_ddp(self._before_new_ddp)
        if nccl.groups():
            self.state.back_up_parameters()
            connect_ahead(self.state.all_parameters(), lambda: call.is_given_up)
        self._seeding.before_setup(self.step)
        call.stamp("state_ready")

    def __getattr__(self, name: str) -> Any:
        state = self.__dict__.get("state")
        if state is None or name not in state.objects:
            raise AttributeError(f"build() returned no {name!r}")
        return state.objects[name]

    def __setattr__(self, name: str, value: object) -> None:
        own = self.__dict__.get("_own")
        if own and name in own.values and value is not self.state.objects.get(name):
            raise AttributeError(f"live.{name} can't be replaced, because a fault would undo that: change it in place")
        super().__setattr__(name, value)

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
        where = caller.f_code.co_filename, caller.f_lineno
        self._begin_loop(until, where, variables_of(caller))
        del caller
        first, skipped = self.step, 0
        try:
            while self.step < until:
                step = self._open_step = self.step
                is_full_check = self._is_full_check()
                self._seeding.before_step(step, is_tensor_parallel=self._is_tensor_parallel, is_watched=is_full_check)
                self._guard.before_step(step)
                self._checks.begin_step(is_full_check=is_full_check)
                yield step
                if self.step == step:
                    skipped += 1
                    self._commit((), skips=True)
                self._checks.end_step(step)
                self._own.keep(Moment.BEGIN, self.step)
                if self._own.values and self.step % self._every == 0 and self.step != self._stopped_at:
                    # Only now, because an evaluation after the commit may have changed a value.
                    self._save()
                if self.step != self._stopped_at:
                    self._take_snapshot(is_last=self.step == until)
            if first == 0 and skipped == until > 0:
                raise RuntimeError(
                    "each step ended without live.commit(): end a step with the functions that change the state, as "
                    "in live.commit(live.optimizer.step, live.optimizer.zero_grad)"
                )
            if self.step == until:
                self._end_loop(has_computed=first < until)
        except GeneratorExit:
            # A fault also ends the loop so, and then the GPU may not answer.
            if not self._ends and not self._call.is_given_up and ForStatement(*where).may_be_left_early:
                self._after_loop = IdleParameters(self.state)
            raise
        finally:
            # Also if a fault ends the loop: then the other ranks have the state.
            if not self._ends:
                end_at_sigterm()

    def _begin_loop(self, until: int, where: tuple[str, int], variables: Mapping[str, Any]) -> None:
        """Checks the script's code before the loop, and undoes what it has done a second time."""
        self.state.follow_models()
        self.state.settings.freeze_again()
        if self._resumption:
            if self._rank == 0:
                self._resumption.name_losses(until, ForStatement(*where), variables)
            if self.step <= until:
                self._resumption.undo_setup()
                self._resumption = None
        elif self.step >= until > 0 and self._rank == 0:
            tell_user(
                "a live.steps(N) makes no step, because the training is at step N or later. N counts from the begin "
                "of the training: give each further loop a higher one"
            )
        if self.step < until:
            idle, self._before_loop, self._after_loop = self._after_loop or self._before_loop, None, None
            if idle and (self.step or not ForStatement(*where).setup_asks_for_step):
                idle.check(self.step, self._raise_if_interrupted)
            if idle and self.step == 0:
                is_seeded = self._seeding.script_has_seed
                self._give_own_parts(
                    equal_ranks.make_equal(self.state, self._parts, idle.checksums, is_seeded=is_seeded)
                )
                self._seeding.before_first_step()
            self._training.mark(self.step, has_ended=False)
        self._checks.begin_loop(variables.values() if self.step < until else ())

    def _end_loop(self, *, has_computed: bool) -> None:
        if has_computed:
            self._snapshots.check(self.step)
            self._compare_ranks()
            self._checks.name_what_is_not_restored()
        self._save_last_step()
        if self.step:
            self._after_loop = self._after_loop or self._before_loop or IdleParameters(self.state)
        self._training.mark(self.step, has_ended=True)
        self._seeding.after_loop(self.step)

    def _is_full_check(self) -> bool:
        """Whether this step compares values, which takes time: steps 0, 1, 2, 4, 8 and so on of a run do."""
        done = self.step - (self._training.first_step or 0)
        return done & (done - 1) == 0

    def _compare_ranks(self) -> None:
        self._own.compare()
        self._give_own_parts(
            equal_ranks.compare_values(self.state, self._parts, self.step, self._checks.large_objects())
        )

    def _take_snapshot(self, *, is_last: bool) -> None:
        if self._training.memory is None:
            return
        # With replicas, a snapshot is only needed when all of them are lost.
        self._snapshots.names_its_cost &= len(set(self._parts)) == len(self._parts)
        if is_last and not self._training.directory:
            self._snapshots.secure(self.step, self._snapshot)
        else:
            self._snapshots.take(self.step, self._snapshot, Vote(), self.state.stable_addresses)

    def _before_new_ddp(self) -> None:
        if self._open_step >= 0 and self._after_loop is None and self._phase is StatePhase.WHOLE:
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
            loader: each rank's own loader. One whose ``state_dict`` restores its order continues at once. With another
                one, the batches of the epoch are loaded again and left out.
        """
        if self._open_step >= 0:
            raise RuntimeError("call live.data() before the first step")
        self._seeding.name_difference(has_drawn=True)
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
        if self._is_full_check():
            # A flipped bit would be taken for a difference that the script wants.
            self._snapshots.last_vote()
            self._compare_ranks()
        self._updates = updates
        all_ready, host_goes_away = self._vote(ready=bool(self._differing) or self.state.buffers.share(), skips=skips)
        if not all_ready:
            self._phase = StatePhase.WHOLE
            self.state.buffers.share_new_changes()
            _, host_goes_away = self._vote(ready=True, skips=skips)
        self.state.drop_backup()
        self._snapshots.before_update()
        with self._call.atomic():
            self.update()
        self._guard.after_step()
        self._checks.after_commit()
        if not skips:
            self.accelerate_rules.after_commit(self.step - 1)
        if not self._is_plain and not skips:
            # Raises a TypeError that names the value. Without this check, the first fault or restart would show it.
            pack(self.state.packed() | entries(positions=self._positions.plain(self.step)))
            self._is_plain = True
        self._training.note_finished(self.step)
        if host_goes_away or (self.step % self._every == 0 and not self._own.values):
            self._save(stops=host_goes_away)
        if host_goes_away:
            self._snapshots.secure(self.step, lambda: self._snapshot(stops=True))
        outcome = self._saved.outcome(self.step, self._computed_in) if host_goes_away else ""
        self._call.committed(self.step)
        if host_goes_away and preempted():
            log.warning("step %d: %s, and this process ends, because it got SIGTERM", self.step, outcome)
            self._ends = True
            sys.exit(EXIT_CODE)
        if host_goes_away:
            self._stopped_at = self.step
            # A signal that comes later finds everything saved.
            end_at_sigterm()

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
            self._phase = StatePhase.READY
        # Signals arrive in the main thread, and only there a handler can be installed.
        ends = threading.current_thread() is threading.main_thread() and preempted()
        counts = total(sum(int(yes) << VOTE_BITS * place for place, yes in enumerate((not ready, ends, skips))))
        not_ready, ending, skipping = ((counts >> VOTE_BITS * place) % 2**VOTE_BITS for place in range(3))
        if 0 < skipping < dist.get_world_size():
            raise RestartAbort(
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

    def _save_last_step(self) -> None:
        """Saves the result of the training, also if a fault has interrupted the save of its commit."""
        self._snapshots.last_vote()
        if self.step and self._saved.why_missing(self.step, self._computed_in):
            self._save()
            if why := self._saved.why_missing(self.step, self._computed_in):
                raise CheckpointError(f"step {self.step}, the last one, is not saved: {why}")
