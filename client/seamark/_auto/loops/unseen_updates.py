"""Detects weight updates that bypass optimizer hooks: manual updates, non-torch optimizers and CUDA graph replays."""

from __future__ import annotations

import inspect
import os
import sys
import threading
import traceback
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch

from seamark._auto.loops.packages import LEFT_ALONE
from seamark._auto.loops.rewriting import Site
from seamark._base.job_settings import OWN_PACKAGES
from seamark._base.user_code import is_users_file, package_of
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._worker.errors.hook_errors import tell_unprotected

TURNS = frozenset({8, 16, 32, 64})
"""The iterations at which a loop without optimizer steps is checked for weight changes.

Several checks are needed, because a loop that only loads weights also changes each of them once.
"""
EACH_PASS_UP_TO, SAMPLED_WEIGHTS = 64, 4


class HandUpdates:
    """A stand-in optimizer for a loop that does not use ``torch.optim``. Each backward pass counts as an update.

    Attributes:
        site: the name of the loop whose iterations are the steps.
    """

    def __init__(self, site: str, weights: Sequence[torch.Tensor] = ()) -> None:
        self.site, self.param_groups = site, [{"params": list(weights)}]


class BackwardWatch:
    """Detects weight changes between backward passes. Gradients alone, as for a saliency map, are not training."""

    def __init__(self) -> None:
        self._passes = self.changes = 0
        self._digests: dict[int, int] = {}

    def changed_weights(self, outputs: Any, *, has_optimizer: bool) -> list[torch.Tensor] | None:
        """Returns the weights behind ``outputs`` if they changed since the last check, otherwise an empty list.

        Returns None if this backward pass is not checked.
        """
        self._passes += 1
        # A look waits for the GPU, so looks become rare.
        if self._passes > EACH_PASS_UP_TO and self._passes % EACH_PASS_UP_TO > 1:
            return None
        leaves, before = list(leaves_behind(outputs)), self._digests
        parameters = [leaf for leaf in leaves if isinstance(leaf, torch.nn.Parameter)]
        weights = parameters or ([] if has_optimizer else leaves)
        self._digests = {id(each): digest_of_batch(each) for each in weights[:: 1 + len(weights) // SAMPLED_WEIGHTS]}
        has_changed = any(before.get(key, digest) != digest for key, digest in self._digests.items())
        # A functional update replaces its tensors.
        has_changed |= bool(before and weights) and not parameters and before.keys().isdisjoint(self._digests)
        self.changes += has_changed
        return weights if has_changed else []


def leaves_behind(outputs: Any) -> Iterator[torch.Tensor]:
    """The leaves of an autograd graph."""
    nodes = [node for output in outputs if (node := getattr(output, "grad_fn", None)) is not None]
    seen = set(nodes)
    for node in nodes:
        leaf = getattr(node, "variable", None)
        if isinstance(leaf, torch.Tensor):
            yield leaf
        for following, _ in node.next_functions:
            if following is not None and following not in seen:
                seen.add(following)
                nodes.append(following)


def place_of_update(*, has_optimizer: bool) -> tuple[str, str]:
    """The line that makes the present update or backward pass, and the likely reason why its loop was not found."""
    frames = [(frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe())]
    frames = [
        each for each in frames if is_users_file(path := each[0].co_filename) or package_of(path) not in LEFT_ALONE
    ]
    path, line = (frames[0][0].co_filename, frames[0][1]) if frames else ("the script", 0)
    if threading.current_thread() is not threading.main_thread():
        why = "It runs in another thread: train in the main thread"
    elif any(code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE) for code, _ in frames):
        why = "Loops in generators and coroutines are not instrumented"
    elif package_of(path) and not is_users_file(path):
        why = f"Set {OWN_PACKAGES}={package_of(path)} to instrument all loops of that package"
    elif not has_optimizer:
        why = 'Without torch.optim, the loop must update the weights in place, and have a name such as "step" in it'
    else:
        why = "The for or while loop must begin after the weights and the process group exist, and not be in __init__"
    return os.path.basename(path) + (f":{line}" if line else ""), why


def is_for_state_dict() -> bool:
    """Returns whether ``torch.distributed.checkpoint`` makes this update, only to create the optimizer's state."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
    return "torch.distributed.checkpoint.state_dict" in modules


def tell_of_capture() -> None:
    """Warns that ``optimizer.step()`` was captured in a CUDA graph, whose replays get no snapshots."""
    tell_unprotected(
        "a CUDA graph has captured optimizer.step(). Its replays get no snapshots, so a failure repeats all of them. "
        "To protect them, call optimizer.step() outside of the graph"
    )


def examine(site: Site, optimizers: Collection[Any], digests: set[int]) -> None:
    """Adds a digest of the weights to ``digests``, and warns if they differed at every checked iteration."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups[:1])
    digests.add(sum(digest_of_batch(next((p for p in group["params"] if p.requires_grad), 0)) for group in groups))
    if len(digests) == len(TURNS):
        tell_unprotected(
            f"the loop at {site} changes the weights without a call of optimizer.step(), for example by replaying a "
            "CUDA graph. It gets no snapshots, so a failure repeats all of it"
        )
