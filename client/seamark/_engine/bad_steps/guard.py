"""Checks each state before it is kept, and carries out what ``verdicts`` decides about it.

A check adds two numbers to the vote on a snapshot. Only if these show something do the ranks exchange their reports.
To go back, the ranks raise `BadStep`: the restart then restores the last good state, as after any other fault.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import weakref
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import torch
import xxhash

from seamark._base.environment import NODE, SKIP_STEPS
from seamark._base.exceptions import RestartAbort
from seamark._base.step_ranges import first_step_from, parse_step_ranges
from seamark._engine.bad_steps import skipping
from seamark._engine.bad_steps.verdicts import (
    BadStep,
    Findings,
    History,
    Outcome,
    decide,
    firsts_of,
    imbalance,
    mode_from,
    regrouped,
)
from seamark._engine.pacing import NEVER
from seamark._state.checksums import content_of
from seamark._state.finite import FLOATS, Scan
from seamark._state.schema import Shard
from seamark._state.subclasses import with_parts
from seamark._state.trained import Trained, trained_tensors
from seamark._state.training_state import TrainingState
from seamark._storage.memory.retention import Vote
from seamark._torch.group import barrier, gather, own_rank
from seamark._torch.tensors import is_sharded, plain_parts
from seamark._worker.connection.notices import blame_host, tell_user
from seamark._worker.host.host_memory import HostMemory

HISTORY = "bad steps "
EXEMPT = "never finite "
"""`HISTORY` and `EXEMPT` are name prefixes of per-rank areas in a run's host memory."""
MOST_GRADIENTS = 1024
"""The maximum number of steps for which a rank keeps the sum of its local gradient."""
REAL_FLOATS = {dtype for dtype in FLOATS if dtype.is_floating_point}


class StateCheck:
    """A check of one training state for NaN and inf, which may still be running on the GPU.

    Attributes:
        step: the steps that are done.
        kinds: the names of the weights, and those of the optimizers' tensors.
        tensors: the checked tensors by name, until `release`.
        checksums: the tensors' checksums by name; None if not computed.
    """

    def __init__(
        self,
        step: int,
        kinds: Sequence[Mapping[str, torch.Tensor]],
        gradients: Sequence[torch.Tensor],
        waiting: Sequence[torch.Tensor],
        copied: Container[str] = (),
    ) -> None:
        self.step = step
        self.kinds = [list(kind) for kind in kinds]
        self.tensors = {name: tensor for kind in kinds for name, tensor in kind.items()}
        self.checksums: dict[str, int] | None = None
        self.state = Scan(self.tensors, but=copied)
        """The scan of weights and optimizer state. A snapshot scans the tensors it copies and adds its findings."""
        self.gradients = Scan(dict(enumerate(reversed(gradients))))
        """The scan of recent local gradient sums, keyed by their age in steps."""
        self.waiting = Scan(dict(enumerate(waiting)))
        """The scan of accumulated gradients that a later optimizer step will apply."""

    def compute_checksums(self) -> None:
        """Computes the tensors' checksums when no snapshot provides them. This synchronizes with the GPU."""
        self.checksums = {name: content_of(tensor).checksum for name, tensor in self.tensors.items()}

    def release(self) -> None:
        """Drops the references to the tensors, so that the script can free them."""
        self.tensors = {}


class StepGuard:
    """Checks a run's state for bad steps before it is kept. Each attempt has its own guard.

    Args:
        state: the training state to check.
        memory: the run's host memory; None if unavailable.
        shards: each rank's model shard.
        mode: the script's ``bad_steps``.

    Attributes:
        refusal: why the state must not be used; empty if it may.
    """

    def __init__(
        self, state: TrainingState, memory: HostMemory | None, shards: Sequence[Shard], mode: str | None
    ) -> None:
        self._mode, self._left_out = mode_from(mode, os.environ), parse_step_ranges(os.environ.get(SKIP_STEPS, ""))
        # An optimizer's hook refers to the snapshots, and the models must be free as soon as the script lets go.
        self._state: TrainingState = weakref.proxy(state)
        self._memory, self._rank, self._ranks = memory, own_rank(), len(shards)
        self._history, self._can_repeat = History(), False
        self.refusal = ""
        self._good: int | None = None
        """The steps that were done at the last good state; None before the first step."""
        self._groups = [firsts_of(shards)] * 2
        self._is_compared = False
        self._seen: set[str] = set()
        self._exempt: set[str] = set()
        """The tensors that were non-finite from the start, such as a -inf mask or an unused weight."""
        self._checksums: dict[str, int] = {}
        self._moving: set[str] = set()
        self._gradients: deque[torch.Tensor] = deque(maxlen=MOST_GRADIENTS)
        self._newest: list[torch.Tensor] = []
        self._watched: Callable[[], torch.Tensor | None] = lambda: None
        """Returns the parameter whose gradient is summed."""
        self._unwatch: Callable[[], object] | None = None
        """Removes the hook on that gradient; None while there is none."""

    def agree(self) -> None:
        """Synchronizes the bad-step history of earlier attempts. Call it on all ranks before the first step."""
        memory = self._memory
        known = [History(), *map(pickle.loads, memory.headers(HISTORY) if memory else ())]
        told = gather((max(known, key=lambda history: history.revision), memory is not None))
        self._history = max((history for history, _ in told), key=lambda history: history.revision)
        self._can_repeat = all(has_memory for _, has_memory in told)
        self.refusal = self._history.end

    # --- in the loop ---------------------------------------------------------------------------------------

    def before_step(self, step: int) -> None:
        """Prepares to check or skip ``step``. Call it once the training objects hold the state of that step."""
        skipping.end()
        self.raise_if_refused()
        if self._good is None and self._mode != "off":
            self._begin(step)
        self.note_gradient()
        if self.first_left_out(step) == step:
            skipping.begin(self._state)

    @staticmethod
    def after_step() -> None:
        """Stops skipping optimizer updates. Call it after the step's updates."""
        skipping.end()

    def raise_if_refused(self) -> None:
        """Raises `BadStep` to restart, or `RestartAbort` to end the job, if a bad step was detected."""
        if self.refusal:
            raise RestartAbort(self.refusal) if self._history.end else BadStep(self.refusal)

    def needs(self, step: int) -> bool:
        """Returns whether ``step`` needs a snapshot regardless of cost, to locate a bad step or to get past one."""
        case = self._history.case
        return (case is not None and case.examines(step)) or step - 1 in self._history.skipped

    def next_step(self, step: int) -> int:
        """Returns the first step after ``step`` that is skipped or that `needs` a snapshot, or an earlier one."""
        if self._history.case:
            return step + 1
        return max(self.first_left_out(step), step + 1)

    def first_left_out(self, step: int) -> int:
        """Returns the first step from ``step`` on that is skipped, as bad or by ``--skip-steps``, or `NEVER`."""
        bad = (skipped for skipped in self._history.skipped if skipped >= step)
        return min((first_step_from(self._left_out, step, NEVER), *bad))

    @property
    def has_case(self) -> bool:
        """Whether a bad step is being computed again."""
        return self._history.case is not None

    @property
    def is_on(self) -> bool:
        """Whether states are checked."""
        return self._good is not None

    @property
    def compares(self) -> bool:
        """Whether a check needs checksums."""
        has_replicas = any(firsts.count(firsts[self._rank]) > 1 for firsts in self._groups)
        return self._can_repeat and (has_replicas or self._history.case is not None)

    def begin_check(
        self, step: int, *, accumulates: bool = False, trained: Trained | None = None, copied: Container[str] = ()
    ) -> StateCheck | None:
        """Begins to check the state; None on all ranks if there is nothing to check.

        Args:
            step: the steps that are done.
            accumulates: whether gradients are being accumulated for a later optimizer step.
            trained: the tensors, if a snapshot has collected them already.
            copied: the names of the tensors that the snapshot scans while copying them.
        """
        if self._good is None:
            return None
        self.note_gradient()
        gradients = list(self._gradients)
        self._gradients.clear()
        waiting = self._state.gradients() if accumulates and not self._is_scaled() else []
        return StateCheck(
            step,
            trained or trained_tensors(self._state),
            gradients,
            [part for gradient in waiting for part in plain_parts(gradient)],
            copied,
        )

    def scan_gradient(self) -> Scan[int]:
        """Scans this rank's latest gradient, so that NaN triggers a check while its origin can still be traced.

        While the gradient is not watched, its parameter is scanned instead.
        """
        if not self._unwatch and (weight := self._watched()) is not None:
            return Scan(dict(enumerate(plain_parts(weight))))
        return Scan({0: self._gradients[-1]} if self._gradients and not self._is_scaled() else {})

    def _is_scaled(self) -> bool:
        """Returns whether the state has a GradScaler, which keeps non-finite gradients out of the weights."""
        return any(isinstance(thing, torch.amp.GradScaler) for thing in self._state.objects.values())

    def has_seen(self, trained: Trained) -> bool:
        """Returns whether all these tensors were checked before, so that a check may be skipped.

        A tensor's first check decides whether it is allowed to contain NaN or inf.
        """
        return all(kind.keys() <= self._seen for kind in trained)

    def is_bad(self, trained: Trained) -> bool:
        """Scans this rank's tensors for a new NaN or inf, apart from any check. This synchronizes with the GPU."""
        return self.is_on and bool(self._not_finite(StateCheck(0, trained, (), ())))

    def knows_of_bad(self, check: StateCheck) -> bool:
        """Returns whether ``check`` has already found a new NaN or inf, without synchronizing with the GPU."""
        return bool((check.state.found & self._seen) - self._exempt)

    def _begin(self, step: int) -> None:
        self._good = step
        weights, kept = trained_tensors(self._state)
        parts = with_parts(self._state.named_parameters())
        frozen = {name: part for name, part in parts.items() if name not in weights}
        self._seen = {*weights, *frozen, *kept}
        # After a fault, live state may be that of a bad step which no rank has checked yet.
        if header := self._memory and self._memory.area(self._exempt_name).read_header():
            self._exempt = pickle.loads(header)
        else:
            check = StateCheck(step, (weights, kept), (), ())
            self._exempt = {*check.state.result(), *Scan(frozen).result()}
            self._write(self._exempt_name, self._exempt)
            if self.compares:
                check.compute_checksums()
                self._checksums = check.checksums or {}
        if self._ranks > 1:
            self._choose_watched()

    def _choose_watched(self) -> None:
        """Chooses one of the first parameters, and watches its gradient.

        A NaN in the loss reaches the first layers, and their hooks run before DDP all-reduces the gradients.
        """
        trained = (
            parameter
            for parameter in self._state.all_parameters()
            if parameter.requires_grad and not is_sharded(parameter)
        )
        if first := list(itertools.islice(trained, 4)):
            self._watched = weakref.ref(min(first, key=torch.numel))
            self.watch_gradient(is_wanted=True)

    def watch_gradient(self, *, is_wanted: bool) -> None:
        """Adds or removes the hook that sums a local gradient.

        Call it at the same step on all ranks, because their sums are compared by age.
        """
        if self._unwatch and not is_wanted:
            self._unwatch()
            self._unwatch = None
            self._gradients.clear()
            self._newest.clear()
        weight = self._watched()
        if self._unwatch or not is_wanted or weight is None or not weight.requires_grad:
            return
        newest = self._newest

        def note(parameter: torch.Tensor) -> None:
            gradient = parameter.grad
            # This runs in each step, and a new gradient has memory, so ``is_readable`` would only add calls.
            if type(gradient) is not torch.Tensor or gradient.is_nested:
                return
            if gradient.dtype in REAL_FLOATS and gradient.layout is torch.strided:
                newest[:] = [gradient.detach().sum(dtype=torch.float32)]

        self._unwatch = unwatch = weakref.finalize(self, weight.register_post_accumulate_grad_hook(note).remove)
        unwatch.atexit = False

    def note_gradient(self) -> None:
        """Keeps the local gradient sum of the step that has ended. Call it before each step."""
        if self._newest:
            self._gradients.append(self._newest.pop())

    # --- in the vote ---------------------------------------------------------------------------------------

    def vote(self, check: StateCheck, own: Vote) -> Vote:
        """Adds this rank's findings to its vote."""
        not_finite, digests = bool(self._not_finite(check)), self._digests(check)
        self._seen |= set().union(*check.kinds) - check.state.found
        return own._replace(not_finite=not_finite, differs=imbalance(self._rank, self._groups, digests))

    def may_keep(self, check: StateCheck) -> bool:
        """Returns whether this rank may publish its snapshot.

        Non-finite accumulated gradients prevent that, but are not yet a failure, since the script may discard them.
        """
        return not self._not_finite(check) and not check.waiting.result()

    def judge(
        self, check: StateCheck, vote: Vote, group: Any, is_invalid: Callable[[], bool], drop: Callable[[], None]
    ) -> bool:
        """Returns whether the state is good. All ranks call this together.

        Args:
            check: this rank's check.
            vote: the sum of all ranks. ``missing`` says whether one of them has no checksums.
            group: the process group to communicate in.
            is_invalid: whether a fault may have left wrong values, which then say nothing about the step.
            drop: removes this rank's snapshot of the state.
        """
        assert self._good is not None
        case, is_compared = self._history.case, self._can_repeat and not vote.missing
        if vote.not_finite or (vote.differs and is_compared) or (case and check.step >= case.step):
            reports = gather(None if is_invalid() else self._report(check, has_checksums=is_compared), group)
            if None in reports or not self._follow(check.step, reports, drop):
                # No rank may begin the restart before all have noted why.
                barrier(group)
                return False
            if is_compared:
                self._groups = regrouped(self._groups, reports)
        self._good = check.step
        if new := set(check.state.result()) - self._exempt:
            self._exempt |= new
            self._write(self._exempt_name, self._exempt)
        self._seen.update(*check.kinds)
        if is_compared and (now := check.checksums) is not None:
            self._moving |= {name for name, checksum in now.items() if self._checksums.get(name, checksum) != checksum}
            self._checksums, self._is_compared = now, True
        return True

    def _follow(self, step: int, reports: Sequence[Findings], drop: Callable[[], None]) -> bool:
        assert self._good is not None
        groups, skips = self._groups if self._is_compared else [], self._mode == "skip"
        verdict = decide(self._history, self._good, step, reports, groups, skips=skips, can_repeat=self._can_repeat)
        if verdict.history != self._history:
            self._history = verdict.history
            self._write(f"{HISTORY}{self._rank}", verdict.history)
        if verdict.blamed == self._rank:
            blame_host(verdict.text)
        if verdict.text and self._rank == 0 and (verdict.outcome.goes_on or verdict.outcome is Outcome.SKIP):
            tell_user(verdict.text)
        if not verdict.outcome.goes_on:
            self.refusal = verdict.text
            drop()
        return verdict.outcome.goes_on

    def _report(self, check: StateCheck, *, has_checksums: bool) -> Findings:
        checksums, bad = check.checksums or {}, set(check.gradients.result())
        return Findings(
            host=os.environ.get(NODE, ""),
            not_finite=self._not_finite(check),
            bad_gradients=next(ago for ago in itertools.count() if ago not in bad),
            digests=self._digests(check) if has_checksums else (),
            moving=[
                {name: checksums[name] for name in kind if name in self._moving and name in checksums}
                for kind in check.kinds
            ],
        )

    def _not_finite(self, check: StateCheck) -> str:
        return next((name for name in check.state.result() if name in self._seen and name not in self._exempt), "")

    def _digests(self, check: StateCheck) -> list[int]:
        """Returns one digest for the weights and one for the optimizer state.

        Each is a sum, because optimizer entries may be ordered differently on each rank.
        """
        checksums = check.checksums or {}
        digests = [
            sum(xxhash.xxh3_64_intdigest(name.encode(), checksums[name]) for name in kind if name in checksums)
            for kind in check.kinds
        ]
        # DeepSpeed keeps its parts of the weights in the optimizer. Ranks without any are no replicas of each other.
        return digests if check.kinds[0] else [self._rank, *digests[1:]]

    @property
    def _exempt_name(self) -> str:
        return f"{EXEMPT}{self._rank} of {self._ranks}"

    def _write(self, name: str, value: object) -> None:
        # If the memory is full, the limits on restarts end a job whose step is bad each time.
        with contextlib.suppress(OSError):
            if self._memory:
                self._memory.area(name).write_header(pickle.dumps(value))
