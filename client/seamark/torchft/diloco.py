"""DiLoCo (https://arxiv.org/abs/2311.08105), also in fragments (Streaming DiLoCo, https://arxiv.org/abs/2501.18512).

Each replica group trains alone with an inner optimizer. Periodically, an outer optimizer updates the parameters that
all groups share. Its gradient is the pseudo-gradient: the average difference between the shared parameters and each
group's local ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from seamark._base.ignored_arguments import ignore
from seamark.manager import ManagedWork
from seamark.torchft.inner_steps import InnerSteps
from seamark.torchft.manager import Manager
from seamark.torchft.shards import local, set_gradient

MEGABYTE = 1 << 20
BUCKET = 1024.0
"""The default bucket size, in megabytes."""


class DiLoCo(InnerSteps):
    """A context manager that runs DiLoCo, synchronising the model's fragments round-robin::

        with DiLoCo(manager, [model], inner_optimizer, outer_optimizer, sync_every=100):
            for batch in batches:
                inner_optimizer.zero_grad()
                loss(model, batch).backward()
                inner_optimizer.step()

    Each synchronisation is one step of the manager, which needs ``use_async_quorum=False``. If it is not committed, the
    fragment returns to its last shared parameters.

    Args:
        manager: the manager of this replica group.
        model_fragments: the parts of the model, or the model as the only part.
        inner_optimizer: trains the model within this replica group.
        outer_optimizer: updates the shared parameters: one optimizer for all fragments, or a list with one for each.
        sync_every: the number of inner steps in which every fragment is synchronised once; a multiple of the number of
            fragments.
        backup_device: where the shared parameters are kept; the CPU if None.
        pin_memory: keep them in pinned memory, if there is a GPU and they are on the CPU.
        use_bucketization: send small tensors together, up to ``bucket_cap_mb`` megabytes.
        should_quantize: accepted, and not used.
        fragment_sync_delay: how many inner steps run while a fragment is sent.
        fragment_update_alpha: the share of this group's own parameters in the result, from 0 to 1.

    Raises:
        ValueError: an argument is out of range, or contradicts another one.
    """

    def __init__(
        self,
        manager: Manager,
        model_fragments: Sequence[nn.Module],
        inner_optimizer: torch.optim.Optimizer,
        outer_optimizer: torch.optim.Optimizer | list[torch.optim.Optimizer],
        sync_every: int,
        backup_device: torch.device | str | None = None,
        pin_memory: bool = True,
        use_bucketization: bool = False,
        bucket_cap_mb: float | None = None,
        should_quantize: bool = False,
        fragment_sync_delay: int = 0,
        fragment_update_alpha: float = 0.0,
    ) -> None:
        count = len(model_fragments)
        outer = outer_optimizer if isinstance(outer_optimizer, list) else [outer_optimizer] * count
        if manager._use_async_quorum:
            raise ValueError("DiLoCo needs Manager(use_async_quorum=False): a group has to heal before it synchronises")
        if not count or sync_every < 1 or sync_every % count:
            raise ValueError(
                f"sync_every={sync_every} has to be a multiple of the number of fragments, {count}: they are "
                "synchronised round-robin"
            )
        if len(outer) != count:
            raise ValueError(f"there are {len(outer)} outer optimizers for {count} fragments: give one for each")
        if not 0 <= fragment_sync_delay < sync_every // count:
            raise ValueError(
                f"fragment_sync_delay={fragment_sync_delay} has to be less than the {sync_every // count} steps that "
                "are between two synchronisations"
            )
        if not 0.0 <= fragment_update_alpha <= 1.0:
            raise ValueError(f"fragment_update_alpha={fragment_update_alpha:g} has to be between 0 and 1")
        if should_quantize:
            ignore("DiLoCo", "should_quantize")
        super().__init__(manager, inner_optimizer)
        self._interval = sync_every // count
        self._delay = fragment_sync_delay
        self._steps = 0
        bucket = int((bucket_cap_mb or BUCKET) * MEGABYTE) if use_bucketization else 0
        pinned = pin_memory and torch.cuda.is_available()
        self._fragments = [
            Fragment(manager, module, optimizer, backup_device or "cpu", pinned, bucket, fragment_update_alpha)
            for module, optimizer in zip(model_fragments, outer, strict=True)
        ]
        for number, fragment in enumerate(self._fragments):
            manager.register_state_dict_fn(f"DiLoCo fragment {number}", fragment.load_state_dict, fragment.state_dict)

    def after_step(self) -> None:
        """Counts an inner step, and starts or finishes a fragment's synchronisation when it is due."""
        self._steps += 1
        if self._steps == self._interval - self._delay:
            self._manager.start_quorum()
            self._next().begin()
        if self._steps >= self._interval:
            self._steps = 0
            self._next().end()

    def _next(self) -> Fragment:
        """Returns the next fragment to synchronize.

        All replica groups choose the same fragment, because their managers agree on the step after the quorum.
        """
        return self._fragments[self._manager.current_step() % len(self._fragments)]


class Fragment:
    """A part of the model, and its parameters as all replica groups share them."""

    def __init__(
        self,
        manager: Manager,
        module: nn.Module,
        optimizer: torch.optim.Optimizer,
        device: torch.device | str,
        pinned: bool,
        bucket: int,
        own_share: float,
    ) -> None:
        self._manager = manager
        self._parameters = dict(module.named_parameters())
        self._optimizer = optimizer
        self._bucket = bucket
        self._own_share = own_share
        self._gradients: list[torch.Tensor] = []
        self._sent: list[tuple[ManagedWork, torch.Tensor, list[torch.Tensor]]] = []
        self._shared = {
            name: local(parameter).detach().to(device, copy=True) for name, parameter in self._parameters.items()
        }
        if pinned:
            self._shared = {
                name: tensor.pin_memory() if tensor.is_cpu else tensor for name, tensor in self._shared.items()
            }

    def begin(self) -> None:
        """Starts all-reducing the pseudo-gradients (shared minus local parameters)."""
        with torch.no_grad():
            self._gradients = [
                self._shared[name].to(local(parameter).device) - local(parameter)
                for name, parameter in self._parameters.items()
            ]
        self._sent = [
            (self._manager.allreduce(joined), joined, tensors)
            for joined, tensors in _joined(self._gradients, self._bucket)
        ]

    def end(self) -> bool:
        """Waits for the all-reduce and steps the outer optimizer if the step commits. Returns whether it did."""
        for work, joined, tensors in self._sent:
            work.wait()
            if len(tensors) > 1:
                for tensor, part in zip(tensors, joined.split([piece.numel() for piece in tensors]), strict=True):
                    tensor.copy_(part.view_as(tensor))
        own = [local(weight).clone() for weight in self._parameters.values()] if self._own_share else []
        self._manager.disallow_state_dict_read()
        self._copy(self._shared, self._local())
        self._manager.allow_state_dict_read()
        committed = self._manager.should_commit()
        if committed:
            # The inner optimizer has left gradients, also those of other fragments.
            self._optimizer.zero_grad()
            for parameter, gradient in zip(self._parameters.values(), self._gradients, strict=True):
                set_gradient(parameter, gradient)
            self._optimizer.step()
            self._copy(self._local(), self._shared)
            with torch.no_grad():
                for parameter, before in zip(self._parameters.values(), own, strict=False):
                    local(parameter).lerp_(before, self._own_share)
        self._optimizer.zero_grad()
        self._gradients, self._sent = [], []
        return committed

    def _local(self) -> dict[str, torch.Tensor]:
        return {name: local(parameter) for name, parameter in self._parameters.items()}

    @staticmethod
    def _copy(source: dict[str, torch.Tensor], target: dict[str, torch.Tensor]) -> None:
        with torch.no_grad():
            for name, tensor in target.items():
                tensor.copy_(source[name])

    # --- for replica groups that heal ----------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """The shared parameters, and the state of the outer optimizer."""
        return {"parameters": self._shared, "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads the shared parameters and the outer optimizer's state from another replica group."""
        self._copy(state["parameters"], self._shared)
        self._optimizer.load_state_dict(state["optimizer"])


def _joined(tensors: list[torch.Tensor], limit: int) -> list[tuple[torch.Tensor, list[torch.Tensor]]]:
    """Buckets adjacent tensors of equal dtype and device, up to ``limit`` bytes. Returns (bucket, tensors) pairs."""
    groups: list[list[torch.Tensor]] = []
    room = 0
    for tensor in tensors:
        size = tensor.numel() * tensor.element_size()
        if groups and size <= room and (tensor.dtype, tensor.device) == (groups[-1][0].dtype, groups[-1][0].device):
            groups[-1].append(tensor)
            room -= size
        else:
            groups.append([tensor])
            room = limit - size
    return [
        (group[0] if len(group) == 1 else torch.cat([piece.reshape(-1) for piece in group]), group) for group in groups
    ]
