"""Finds changes of the state that a fault would lose or repeat, and names them."""

from __future__ import annotations

import dis
import logging
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import FunctionType

import torch
from torch.optim.lr_scheduler import LRScheduler

from seamark.inprocess.exceptions import RestartAbort
from seamark.live.state import TrainingState
from seamark.live.transfer import fingerprint

log = logging.getLogger("seamark.live")


class ChangeOutsideCommit(RestartAbort, RuntimeError):
    """Ends the job. A restart would undo or repeat the change, and the job would succeed with a wrong result."""


def check_parameters(state: TrainingState, step: int) -> None:
    """Ends the job if a parameter was changed since the step began, or since its commit."""
    if changed := state.changed_parameter():
        raise ChangeOutsideCommit(
            f"{changed} was changed outside of live.commit(), at step {step}: pass the function that changes it to "
            "commit"
        )


def check_settings(state: TrainingState, step: int) -> None:
    """Ends the job if a schedule or a hyperparameter was changed since the commit."""
    if changed := state.settings.changed():
        raise ChangeOutsideCommit(
            f"{changed} was changed after live.commit(), at step {step}, which a fault would undo: pass the function "
            "that changes it to commit, such as live.schedule.step"
        )


def check_owners(state: TrainingState, updates: Iterable[Callable[[], object]]) -> None:
    """Raises a RuntimeError if a function changes an object whose state would be lost after a fault."""
    for owner in (owner for update in updates for owner in _owners(update)):
        if not state.has(owner) and not state.has(_unprepared(owner)):
            kind = type(owner).__name__
            article = "an" if kind[0] in "AEIOU" else "a"
            raise RuntimeError(
                f"live.commit() changes {article} {kind} that build() does not return: after a fault its state would "
                f"be lost. Make the {kind} in build(), and return it with the others"
            )


class OtherObjects:
    """The present states of the objects that a fault does not put back, such as a counter or a GradScaler.

    Reading them may take long, so only the first step of a training is checked.
    """

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._before = self._fingerprints()

    def warn_of_changes(self) -> None:
        """Names those that have changed since. It is no error: the object may only count for a log."""
        for name, now in self._fingerprints().items():
            if now != self._before[name]:
                log.warning(
                    "%s was changed outside of live.commit(), which a fault may repeat or leave out: pass the "
                    "function that changes it to commit",
                    name,
                )

    def _fingerprints(self) -> dict[str, object]:
        return {name: fingerprint({name: state}) for name, state in self._state.other_states().items()}


class LeftGradients:
    """Warns once of gradients that add up over several steps. A fault deletes them."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._optimizer_steps = state.optimizer_steps
        self._left: weakref.ref[torch.Tensor] | None = None
        self._has_warned = False

    def after_commit(self) -> None:
        """Remembers a gradient that no optimizer has used."""
        unused = self._state.optimizer_steps == self._optimizer_steps and not self._has_warned
        self._optimizer_steps = self._state.optimizer_steps
        self._left = next(map(weakref.ref, self._state.gradients()), None) if unused else None

    def before_commit(self, step: int) -> None:
        """Warns if that gradient is still there. It is no error: the script may have filled it with zeros."""
        if self._left and any(one is self._left() for one in self._state.gradients()):
            self._has_warned = True
            log.warning(
                "step %d adds to gradients of the step before, which a fault would delete: call backward() several "
                "times in one step, and step the optimizer in each commit",
                step,
            )


def _owners(update: Callable[[], object]) -> Iterator[object]:
    """The objects with a state that a function changes: its own, or those that a function of the script uses."""
    if hasattr(owner := getattr(update, "__self__", None), "state_dict"):
        yield owner
    if owner is None and isinstance(update, FunctionType):
        names = {one.argval for one in dis.get_instructions(update) if one.opname == "LOAD_GLOBAL"}
        used = [update.__globals__.get(name) for name in names]
        for cell in update.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                used.append(cell.cell_contents)
        with_state = torch.optim.Optimizer | LRScheduler | torch.nn.Module
        yield from (one for one in used if isinstance(_unprepared(one), with_state))


def _unprepared(owner: object) -> object:
    """The optimizer or schedule inside an object from Accelerate's ``prepare``, which has no state of its own."""
    inside = {"AcceleratedOptimizer": "optimizer", "AcceleratedScheduler": "scheduler"}.get(type(owner).__name__)
    return getattr(owner, inside) if inside else owner
