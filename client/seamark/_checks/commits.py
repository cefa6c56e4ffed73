"""Detects and reports state changes in a ``live.commit()`` loop that a restart would lose or apply twice."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FunctionType
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.lr_scheduler import LRScheduler

from seamark._base.exceptions import RestartAbort
from seamark._checks.reachable import used_by
from seamark._checks.untracked import UntrackedObjects, with_article
from seamark._state.checksums import checksum, hash_of
from seamark._state.own_state import OwnState
from seamark._state.state_dicts import parameters_of, to_builtin, unprepared
from seamark._state.training_state import TrainingState
from seamark._torch.ddp import hook_states, wrappers_of
from seamark._torch.tensors import is_sharded, local, tensors_in, version_of
from seamark._worker.connection.notices import tell_user

WATCHED_STEPS = 100
"""The number of steps after each start in which gradients are checked. The check may force a CPU-GPU sync."""

Updates = Sequence[Callable[[], object]]


class ChangeOutsideCommit(RestartAbort, RuntimeError):
    """Raised for a state change that ``live.commit()`` does not protect.

    It aborts the job, because a restart would undo or repeat the change and the job would succeed with a wrong result.
    """


class StepChecks:
    """Rank-local checks that each step changes the training state only in ``live.commit()``.

    Each step compares the parameters' version counters. The counters miss writes to ``.data`` or to a shard, and other
    objects have no counter, so a *full check* also compares checksums of the values.

    Args:
        state: the training state to check.
        own: the small rank-local objects of that state, which each rank copies.
    """

    def __init__(self, state: TrainingState, own: OwnState) -> None:
        self._state = state
        self._own = own
        self._is_full_check = False
        self._values: dict[str, object] = {}
        self._before_ddp: dict[str, int] | None = None
        self._known_updates: set[object] = set()
        self._in_function = UntrackedObjects(state, ())
        self._in_commit: UntrackedObjects | None = None
        self._gradients = LeftGradients(state)
        self._watched = {} if state.is_sharded else state.named_parameters()
        self._versions: list[int] = []
        self._committed_steps: dict[str, int] = {}

    def begin_loop(self, variables: Iterable[object]) -> None:
        """Records parameter versions, and the untracked objects reachable from the training function's variables."""
        self._accept_changes()
        self._before_ddp = None
        self._in_function = UntrackedObjects(self._state, variables)

    def begin_step(self, *, is_full_check: bool) -> None:
        """Records checksums if this step gets a full check. Call it before the loop body."""
        self._is_full_check = is_full_check
        self._values = self._present_values()

    def before_new_ddp(self, step: int) -> None:
        """Makes the next parameter check use checksums: DDP's constructor bumps versions without changing values."""
        self._check_parameters(step)
        self._before_ddp = self._state.checksums()

    def before_commit(self, step: int, updates: Updates) -> None:
        """Raises a RuntimeError if the step can't be committed with these functions."""
        kinds = {_code_of(update) for update in updates}
        is_new = not kinds <= self._known_updates
        if is_new:
            check_owners(self._state, updates)
            self._known_updates |= kinds
        self._check_parameters(step)
        self._name_changed_values()
        self._gradients.before_commit()
        if is_new or self._is_full_check:
            self._in_commit = UntrackedObjects(self._state, updates)

    def after_commit(self) -> None:
        """Ends the job if the commit has changed an object whose state would be lost."""
        self._accept_changes()
        watched, self._in_commit = self._in_commit, None
        if watched and (changed := watched.changed()):
            raise ChangeOutsideCommit(_not_returned(type(changed[0]).__name__))
        self._gradients.after_commit()
        self._values = self._present_values()

    def end_step(self, step: int) -> None:
        """Checks that the state has not changed since the commit. Call it after the loop body."""
        self._check_parameters(step)
        if changed := self._state.settings.changed():
            raise ChangeOutsideCommit(
                f"{changed} was changed after live.commit(), at step {step}, which a failure would undo: pass the "
                "function that changes it to commit, such as live.schedule.step"
            )
        self._name_changed_values()
        if self._is_full_check:
            self.name_what_is_not_restored()

    def name_what_is_not_restored(self) -> None:
        """Warns about stateful objects that the run has used but that ``build`` does not return."""
        for kind in (type(found).__name__ for found in self._in_function.changed()):
            tell_user(
                f"the loop changes {with_article(kind)} that build() does not return, so a failure resets it: make it "
                "in build(), return it with the others, and change it in live.commit()"
            )
        for name, inner in _unsaved_inner_optimizers(self._state):
            tell_user(
                f"{name}.state_dict() leaves out the state of the {type(inner).__name__} inside it, so a failure "
                "resets that: return it from build() too, under a name of its own"
            )
        for ddp in wrappers_of(self._state.all_parameters()):
            for state in hook_states(ddp):
                if not isinstance(state, dist.ProcessGroup | None) and not self._state.has(state):
                    tell_user(
                        f"a failure resets the {type(state).__name__} of DDP's communication hook, so the result may "
                        "then differ from that of a run without failures"
                    )

    def large_objects(self) -> dict[str, Any]:
        """Returns the states of objects that are not rolled back after a failure, and may change only in a commit."""
        return self._state.other_states(but=self._own.copied | self._own.values)

    def _accept_changes(self) -> None:
        """Records the current parameter versions and optimizer step counts as the baseline for later checks."""
        self._committed_steps = dict(self._state.steps_of_optimizers)
        self._versions = list(map(version_of, self._watched.values()))

    def _changed_parameter(self) -> str:
        """Returns the name of a parameter whose version changed since `_accept_changes`, or an empty string."""
        versions = map(version_of, self._watched.values())
        for name, now, before in zip(self._watched, versions, self._versions, strict=False):
            if now != before:
                return name
        return ""

    def _stepped_optimizer(self) -> str:
        """Returns the name of an optimizer that has stepped since `_accept_changes`, or an empty string.

        Version counters do not reveal the updates of fused or sharded optimizers.
        """
        counts = self._state.steps_of_optimizers.items()
        return next((name for name, count in counts if count != self._committed_steps.get(name, 0)), "")

    def _check_parameters(self, step: int) -> None:
        changed = self._stepped_optimizer()
        if self._before_ddp is None:
            changed = self._changed_parameter() or changed
        elif not changed:
            before, self._before_ddp = self._before_ddp, None
            changed = next((name for name, now in self._state.checksums().items() if now != before[name]), "")
            self._accept_changes()
        if changed:
            raise ChangeOutsideCommit(
                f"{changed} was changed outside of live.commit(), at step {step}: pass the function that changes it "
                "to commit"
            )

    def _present_values(self) -> dict[str, object]:
        if not self._is_full_check:
            return {}
        return {**self._state.checksums(), **{name: hash_of(state) for name, state in self.large_objects().items()}}

    def _name_changed_values(self) -> None:
        """Warns about values that were changed outside ``live.commit()``.

        This is not an error, because an object may be a counter used only for logging.
        """
        changed = [name for name, now in self._present_values().items() if now != self._values.get(name, now)]
        for name in {name.partition(".")[0]: name for name in reversed(changed)}.values():
            tell_user(
                f"{name} was changed outside of live.commit(), which a failure may repeat or leave out: pass the "
                "function that changes it to commit"
            )


class LeftGradients:
    """Warns about gradients that accumulate across commits, because a restart discards them."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._commits = 0
        self._left: dict[str, tuple[torch.Tensor, weakref.ref[torch.Tensor]]] = {}
        """Maps an optimizer's name to a parameter with a gradient from an earlier step, and to that gradient."""
        self._hooks: list[Any] = []
        self._steps: dict[str, int] = {}

    def before_commit(self) -> None:
        """Stops watching the gradients that this step has cleared."""
        while self._hooks:
            self._hooks.pop().remove()
        for name, (parameter, left) in list(self._left.items()):
            # Hooks don't fire for sharded parameters, so detect a cleared gradient by tensor identity.
            if is_sharded(parameter) and parameter.grad is not left():
                del self._left[name]
            else:
                self._forget_if_deleted(name)
        self._steps = dict(self._state.steps_of_optimizers)

    def after_commit(self) -> None:
        """Warns if an optimizer used a gradient from an earlier step, then watches the gradients that remain."""
        if any(self._state.steps_of_optimizers[name] != self._steps.get(name, 0) for name in self._left):
            self._commits = WATCHED_STEPS
            tell_user(
                "a step adds to gradients of the step before, which a failure would delete: pass "
                "live.optimizer.zero_grad to live.commit(). To accumulate gradients, call backward() several times in "
                "one step"
            )
        self._left = {}
        self._commits += 1
        for name, optimizer in self._state.optimizers() if self._commits < WATCHED_STEPS else ():
            parameter = next((weight for weight in parameters_of(optimizer) if weight.grad is not None), None)
            if parameter is not None and parameter.requires_grad and _has_gradient(parameter):
                self._left[name] = parameter, weakref.ref(parameter.grad)
                # The hook runs before a backward pass adds to the gradient. It must not keep an old state alive.
                self._hooks.append(
                    parameter.register_hook(functools.partial(_before_backward, weakref.ref(self), name))
                )

    def _forget_if_deleted(self, name: str) -> None:
        if name in self._left and not _has_gradient(self._left[name][0]):
            del self._left[name]


def _unsaved_inner_optimizers(state: TrainingState) -> Iterator[tuple[str, torch.optim.Optimizer]]:
    """Yields (wrapper name, inner optimizer) for wrappers such as SAM whose ``state_dict`` omits the inner state."""

    def checksums(found: object) -> set[int]:
        return {checksum(local(tensor)) for tensor in tensors_in(found) if tensor.layout is torch.strided}

    for name, holder in state.objects.items():
        attributes = {} if isinstance(holder, torch.nn.Module) else getattr(holder, "__dict__", {})
        for inner in attributes.values():
            is_candidate = isinstance(inner, torch.optim.Optimizer) and inner.state and not state.has(inner)
            if is_candidate and not checksums(list(inner.state.values())) <= checksums(to_builtin(holder.state_dict())):
                yield name, inner


def _before_backward(watcher: weakref.ref[LeftGradients], name: str, _: torch.Tensor) -> None:
    if left := watcher():
        left._forget_if_deleted(name)


def check_owners(state: TrainingState, updates: Updates) -> None:
    """Raises a RuntimeError if a function changes an object whose state would be lost after a fault."""
    for owner in (owner for update in updates for owner in _owners(update)):
        if not state.has(owner) and not state.has(unprepared(owner)):
            raise RuntimeError(_not_returned(type(owner).__name__))


def _not_returned(kind: str) -> str:
    return (
        f"live.commit() changes {with_article(kind)} that build() does not return: after a failure its state would be "
        f"lost. Make the {kind} in build(), and return it with the others"
    )


def _has_gradient(parameter: torch.Tensor) -> bool:
    gradient = parameter.grad
    return gradient is not None and (gradient.is_sparse or bool(local(gradient).any()))


def _code_of(update: Any) -> object:
    """Returns a key for an update function that stays equal when the script recreates the function in each step."""
    update = getattr(update, "func", update)
    owner = getattr(update, "__self__", None)
    return id(owner) if hasattr(owner, "state_dict") else 0, getattr(update, "__code__", type(update))


def _owners(update: Callable[[], object]) -> Iterator[object]:
    """Yields the stateful objects that ``update`` may change: a method's ``self``, or objects that a function uses."""
    if hasattr(owner := getattr(update, "__self__", None), "state_dict"):
        yield owner
    if owner is None and isinstance(update, FunctionType):
        with_state = torch.optim.Optimizer | LRScheduler | torch.nn.Module
        yield from (used for used in used_by(update) if isinstance(unprepared(used), with_state))
