"""Finds objects that a loop changes outside the training state, to warn that a restart resets them.

The ``Baseline`` of ``_state/variables`` would find them too, but each in-process restart would have to walk all objects
again, which is 20 to 165 times slower.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler

from seamark._checks.loop_source import ForStatement
from seamark._checks.reachable import reachable
from seamark._state.checksums import checksum
from seamark._state.known_losses import note_lost
from seamark._state.loaders.batches import Batches
from seamark._state.state_dicts import parameters_of, unprepared
from seamark._state.training_state import TrainingState
from seamark._torch.modules import non_persistent_buffers
from seamark._torch.tensors import local
from seamark._worker.connection.notices import some, tell_user

REPEATED_LINES = (
    "the loop writes a file, which after a restart may have the lines of a repeated step twice, and loses its earlier "
    "lines if it is opened with 'w'"
)


class UntrackedObjects:
    """Detects changes to stateful objects that are reachable from ``roots`` but are not in the training state."""

    def __init__(self, state: TrainingState, roots: Iterable[object]) -> None:
        self._state = state
        kinds = (torch.nn.Module, torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler)
        found = (unprepared(thing) for thing in reachable(roots) if issubclass(type(thing), kinds))
        # Sharded models swap their parameters temporarily, so match layers by module identity.
        layers = {id(layer) for _, model in state.models() for layer in model.modules()}
        outside = [
            thing
            for thing in found
            if id(thing) not in layers and (isinstance(thing, nn.Module) or not state.has(thing))
        ]
        # A tracked object is assumed to save the objects that it contains, as SequentialLR does.
        holders = (thing for thing in state.objects.values() if outside and not isinstance(thing, torch.nn.Module))
        inside = set(map(id, reachable(getattr(holder, "__dict__", None) for holder in holders)))
        self._before = [(weakref.ref(thing), self._values(thing)) for thing in outside if id(thing) not in inside]

    def changed(self) -> list[Any]:
        """Returns the untracked objects that have changed since their values were recorded."""
        found = ((reference(), before) for reference, before in self._before)
        return [thing for thing, before in found if thing is not None and self._values(thing) != before]

    def _values(self, thing: Any) -> object:
        if isinstance(thing, torch.optim.Optimizer):
            return len(thing.state), [checksum(local(parameter)) for parameter in self._outside(parameters_of(thing))]
        if isinstance(thing, torch.nn.Module):
            kept = (
                buffer
                for layer in thing.modules()
                for name, buffer in layer.named_buffers(recurse=False)
                if name not in non_persistent_buffers(layer)
            )
            return [checksum(local(tensor)) for tensor in self._outside([*thing.parameters(), *kept])]
        return thing.last_epoch if isinstance(thing, LRScheduler) else thing.state_dict()

    def _outside(self, tensors: Iterable[Any]) -> list[Any]:
        known = set(map(id, (*self._state.all_parameters(), *self._state.buffers.named().values())))
        return [tensor for tensor in tensors if id(tensor) not in known and not tensor.is_meta and not is_lazy(tensor)]


def name_what_begins_anew(loop: ForStatement, variables: Mapping[str, Any], state: TrainingState) -> None:
    """Warns if resuming a ``call.live`` loop resets its variables or repeats lines in a file."""
    # Of a model, only parameters and buffers are restored, and the loop assigns neither.
    objects = [thing for thing in state.objects.values() if not isinstance(thing, nn.Module)]
    inner = (value for thing in objects if isinstance(thing, dict) for value in thing.values())
    restored = set(map(id, (*objects, *inner)))

    def is_restored(thing: object) -> bool:
        # A script may have handed over the attributes of a helper, as ``vars(helper)``.
        return isinstance(thing, Batches) or bool(restored & {id(thing), id(getattr(thing, "__dict__", thing))})

    effects = loop.effects(variables, is_restored)
    if names := effects.worth_naming():
        cure = "; take batches from live.data()" if effects.uses_iterator else ""
        tell_user(
            "the run resumes, but these variables of its loop are reset to their initial values: "
            f"{some(names, ', ')}. If the result depends on them, compute them from the step, or return them from "
            f"build() in a dict{cure}",
            tuple(names),
        )
    if effects.writes_files:
        tell_user(REPEATED_LINES)


def name_repeated_effects(loop: ForStatement, variables: Mapping[str, Any], *, has_counted: bool) -> None:
    """Warns if resuming a ``track`` loop repeats lines in a file, and notes a lost ``enumerate()`` counter.

    The loop's variables are restored and need no warning. ``has_counted`` is True if the loop resumes partway through.
    """
    if loop.effects(variables, lambda _: True).writes_files:
        tell_user(REPEATED_LINES)
    if has_counted and loop.depends_on_enumerate:
        note_lost("the count of enumerate(), which state.batch_index or state.step would keep")


def with_article(kind: str) -> str:
    """Prefixes a class name with "a" or "an"."""
    return f"an {kind}" if kind[0] in "AEIOU" else f"a {kind}"
