"""Training state that is recovered from the memory of the surviving ranks after a failure."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import EllipsisType, FrameType
from typing import Any

import torch.distributed as dist

from seamark._base.exceptions import RestartAbort, RestartInterrupt
from seamark._checks.between_loops import IdleParameters, RepeatedSetup
from seamark._checks.commits import StepChecks, Updates
from seamark._checks.loop_source import ForStatement
from seamark._checks.reachable import variables_of
from seamark._engine import save_schedule
from seamark._engine.resumable_run import has_got_sigterm
from seamark._state.loaders.batches import Batches
from seamark._state.own_state import Moment
from seamark._torch import gpu, nccl
from seamark._torch.ddp import before_each_new_ddp
from seamark._torch.group import connect_ahead, total
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import tell_user
from seamark._worker.user_stops import ask_for_sigterm
from seamark.live import equal_ranks
from seamark.live.live_run import LiveRun
from seamark.live.live_state import Build, LiveState
from seamark.live.plan import StatePhase

VOTE_BITS = 20
"""Bits per counter in the commit vote. The counters share one integer because Gloo sends messages for each element."""


class Live:
    """The state of a training run, returned by `CallWrapper.live`.

    The objects returned by ``build`` are available as attributes, such as ``live.model``. After a failure, the
    surviving ranks keep their objects, and a replacement process receives the state from another rank. No committed
    step is lost or repeated.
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
        self._call, self._rank = call, dist.get_rank()
        self._run = LiveRun(call, save_schedule.FOR_LIVE(every))
        self._run.open(os.fspath(directory or ""), "call.live()")
        self._kept = LiveState(call, self._run, build, seed, max_overhead, bad_steps)
        self.state = self._kept.state
        self._is_tensor_parallel = self.state.is_tensor_parallel()
        self._setup: RepeatedSetup | None = None
        """Checks the setup code that runs again on resume. None once the script reaches the loop that resumes."""
        if self.step:
            is_first = self.step == self._run.training.first_step
            self._setup = RepeatedSetup(
                self.state, self.step, is_first_of_run=is_first, has_ended_step=self._kept.step_has_ended
            )
        self.state.settings.unfreeze()
        self._before_loop: IdleParameters | None = IdleParameters(self.state)
        self._checks = StepChecks(self.state, self._kept.own)
        before_each_new_ddp(self._before_new_ddp)
        if nccl.groups():
            self.state.back_up_parameters()
            connect_ahead(self.state.all_parameters(), lambda: call.is_given_up)
        self._kept.seeding.before_setup(self.step)
        call.stamp("state_ready")

    def __getattr__(self, name: str) -> Any:
        state = self.__dict__.get("state")
        if state is None or name not in state.objects:
            raise AttributeError(f"build() returned no {name!r}")
        return state.objects[name]

    def __setattr__(self, name: str, value: object) -> None:
        kept = self.__dict__.get("_kept")
        if kept and name in kept.own.values and value is not kept.state.objects.get(name):
            raise AttributeError(
                f"live.{name} can't be replaced, because a failure would undo that: change it in place"
            )
        super().__setattr__(name, value)

    @property
    def step(self) -> int:
        """The next step to compute."""
        return self._kept.step

    @step.setter
    def step(self, step: int) -> None:
        self._kept.step = self._run.step = step

    @property
    def is_in_step(self) -> bool:
        """Whether a step has begun and is not committed yet."""
        return self._kept.is_in_step

    # --- the loop ------------------------------------------------------------------------------------------

    def steps(self, until: int) -> Iterator[int]:
        """Iterates over the remaining steps of ``range(until)``.

        Call `commit` once in each step, or skip it on all ranks. The RNG state of torch, numpy and ``random`` depends
        only on the seed, the step and the rank, so a repeated step gives the same result. With ``call.live(...,
        seed=None)``, the RNGs are not reseeded.

        Raises:
            RuntimeError: no step was committed, or parameters, hyperparameters or an LR scheduler were changed outside
                of ``commit``. Such a change ends the job, as `RestartAbort` does.
            CheckpointError: the last step can't be saved in the directory.
        """
        return self._steps(until, sys._getframe(1))

    def _steps(self, until: int, caller: FrameType) -> Iterator[int]:
        where = caller.f_code.co_filename, caller.f_lineno
        self._begin_loop(until, where, variables_of(caller))
        del caller
        # At SIGTERM the loop saves its next commit. Its snapshots are rare, because the replicas keep the state.
        ask_for_sigterm()
        first, skipped = self.step, 0
        try:
            while self.step < until:
                step = self._kept.open_step = self.step
                is_full_check = self._is_full_check()
                self._kept.seeding.before_step(
                    step, is_tensor_parallel=self._is_tensor_parallel, is_watched=is_full_check
                )
                self._run.begin_step()
                self._checks.begin_step(is_full_check=is_full_check)
                yield step
                if self.step == step:
                    skipped += 1
                    self._commit((), skips=True)
                self._checks.end_step(step)
                self._kept.own.keep(Moment.BEGIN, self.step)
                self._kept.workers.keep(self.step)
                self._run.end_step(self._kept, is_last=self.step == until)
            if first == 0 and skipped == until > 0:
                raise RuntimeError(
                    "each step ended without live.commit(): end a step with the functions that change the state, as "
                    "in live.commit(live.optimizer.step, live.optimizer.zero_grad)"
                )
            if self.step == until:
                self._end_loop(has_computed=first < until)
        except GeneratorExit:
            # A fault also ends the loop so, and then the GPU may not answer.
            if not self._run.exits and not self._call.is_given_up and ForStatement(*where).may_be_left_early:
                self._kept.after_loop = IdleParameters(self.state)
            raise
        finally:
            # Also if a fault ends the loop: then the other ranks have the state.
            self._run.leave()

    def _begin_loop(self, until: int, where: tuple[str, int], variables: Mapping[str, Any]) -> None:
        """Checks the setup code before the loop, and undoes the state changes that it repeated after a restart."""
        self.state.follow_models()
        self.state.settings.freeze_again()
        if self._setup:
            if self._rank == 0:
                self._setup.name_losses(until, ForStatement(*where), variables)
            if self.step <= until:
                self._kept.own.put_back_values()
                self.state.buffers.put_back()
                # At the begin of a run, the script may override a saved setting.
                if not self._setup.is_first_of_run:
                    self.state.settings.put_back()
                self._setup = None
        elif self.step >= until > 0 and self._rank == 0:
            tell_user(
                "a live.steps(N) loop runs no steps, because the run is already at step N or later. N counts from "
                "the start of the run: give each later loop a higher N"
            )
        if self.step < until:
            idle, self._before_loop, self._kept.after_loop = self._kept.after_loop or self._before_loop, None, None
            if idle and (self.step or not ForStatement(*where).setup_asks_for_step):
                idle.check(self.step, self._raise_if_interrupted)
            if idle and self.step == 0:
                is_seeded = self._kept.seeding.script_has_seed
                self._kept.give_own_parts(
                    equal_ranks.make_equal(self.state, self._kept.parts, idle.checksums, is_seeded=is_seeded)
                )
                self._kept.seeding.before_first_step()
            self._run.training.mark(self.step, has_ended=False)
        self._checks.begin_loop(variables.values() if self.step < until else ())

    def _end_loop(self, *, has_computed: bool) -> None:
        if has_computed:
            self._run.check(self._kept)
            self._compare_ranks()
            self._checks.name_what_is_not_restored()
        self._run.save_last_commit(self._kept)
        if self.step:
            self._kept.after_loop = self._kept.after_loop or self._before_loop or IdleParameters(self.state)
        self._run.training.mark(self.step, has_ended=True)
        self._kept.seeding.after_loop(self.step)

    def _is_full_check(self) -> bool:
        """Whether this step runs the expensive value comparisons: true for steps 0, 1, 2, 4, 8, ... of a run."""
        done = self.step - (self._run.training.first_step or 0)
        return done & (done - 1) == 0

    def _compare_ranks(self) -> None:
        self._kept.own.compare()
        self._kept.give_own_parts(
            equal_ranks.compare_values(self.state, self._kept.parts, self.step, self._checks.large_objects())
        )

    def _before_new_ddp(self) -> None:
        if self._kept.open_step >= 0 and self._kept.after_loop is None and self._kept.phase is StatePhase.WHOLE:
            self._checks.before_new_ddp(self.step)
            if nccl.groups():
                self.state.back_up_parameters()

    def data[Batch](self, loader: Iterable[Batch]) -> Batches[Batch]:
        """Iterates over a DataLoader across epochs, and resumes at the start of the interrupted step after a failure::

            batches = live.data(loader)
            for step in live.steps(1000):
                inputs, targets = next(batches)

        Call it before the first step, on all ranks, with the same loaders in the same order.

        Args:
            loader: this rank's loader. It resumes immediately if its dataset is map-style or its ``state_dict``
                restores its order. Otherwise the epoch's earlier batches are loaded again and discarded.
        """
        if self._kept.open_step >= 0:
            raise RuntimeError("call live.data() before the first step")
        self._kept.seeding.name_difference(has_drawn=True)
        return self._kept.positions.open(loader, self.step, self._kept.seeding.seed)

    def commit(self, *updates: Callable[[], object]) -> None:
        """Commits the current step atomically: on all ranks or on none.

        Args:
            updates: the functions that change the state, in order, such as ``live.optimizer.step`` and
                ``live.schedule.step``. They run once all ranks have complete gradients, and no restart interrupts them.
                They must not communicate: clip gradients before calling ``commit``.

        Raises:
            TypeError: an update is not a function, or a ``state_dict`` contains objects other than tensors and plain
                data.
            RuntimeError: parameters were changed outside of ``commit``, an update has communicated or belongs to an
                object that ``build`` has not returned, there are gradients but no updates, or ``commit`` was called
                twice in a step or outside of ``live.steps``.
        """
        if not self.is_in_step:
            raise RuntimeError(
                "call live.commit() once in each step of live.steps(): give a second update its own step"
            )
        if not all(map(callable, updates)):
            raise TypeError("live.commit() takes functions: pass live.optimizer.step, not live.optimizer.step()")
        if not updates and self.state.gradients():
            raise RuntimeError(
                f"live.commit() got no functions, but step {self.step} has gradients, which a failure would delete: to "
                "accumulate gradients, call backward() several times in one step. To skip a step, don't commit it"
            )
        self._commit(updates, skips=False)

    def _commit(self, updates: Updates, *, skips: bool) -> None:
        self._checks.before_commit(self.step, updates)
        if not skips:
            self._kept.accelerate_rules.before_commit(self.step)
        self._kept.seeding.name_difference()
        self._kept.positions.keep(self.step + 1)
        self._kept.workers.keep(self.step + 1)
        self._kept.own.keep(Moment.VOTE, self.step)
        if self._is_full_check():
            # A flipped bit would be taken for a difference that the script wants.
            self._run.snapshots.last_vote()
            self._compare_ranks()
        self._kept.updates = updates
        all_ready, host_goes_away = self._vote(
            ready=bool(self._kept.differing) or self.state.buffers.share(), skips=skips
        )
        if not all_ready:
            self._kept.phase = StatePhase.WHOLE
            self.state.buffers.share_new_changes()
            _, host_goes_away = self._vote(ready=True, skips=skips)
        self.state.drop_backup()
        self._run.snapshots.before_update()
        with self._call.atomic():
            self._kept.update()
        self._run.count_step(self._kept)
        self._checks.after_commit()
        if not skips:
            self._kept.accelerate_rules.after_commit(self.step - 1)
            self._kept.check_savable()
        self._kept.stops = host_goes_away
        # An evaluation behind the commit may change a value.
        self._run.after_commit(self._kept, may_change=bool(self._kept.own.values))
        self._kept.stops = False

    def _vote(self, *, ready: bool, skips: bool) -> tuple[bool, bool]:
        """Waits until all ranks have complete gradients.

        Args:
            ready: whether this rank has the buffers of rank 0, as far as it can tell.
            skips: whether this rank ended the step without a commit.

        Returns:
            Whether all ranks are ready, and whether any rank received SIGTERM.
        """
        self._raise_if_interrupted()
        if ready:
            self._kept.phase = StatePhase.READY
        ends = has_got_sigterm()
        counts = total(sum(int(yes) << VOTE_BITS * place for place, yes in enumerate((not ready, ends, skips))))
        not_ready, ending, skipping = ((counts >> VOTE_BITS * place) % 2**VOTE_BITS for place in range(3))
        if 0 < skipping < dist.get_world_size():
            raise RestartAbort(
                f"{skipping} of {dist.get_world_size()} ranks have ended step {self.step} without live.commit(): to "
                "skip a step, let the ranks agree on it, for example by an all_reduce of the loss"
            )
        return not_ready == 0, ending > 0

    def _raise_if_interrupted(self) -> None:
        """Waits for pending GPU collectives, and raises `RestartInterrupt` if this iteration was aborted."""
        if nccl.groups():
            gpu.synchronize()
            if self._call.is_given_up:
                raise RestartInterrupt
