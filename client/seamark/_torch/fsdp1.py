"""Accessors for the private state of FSDP1, torch's ``FullyShardedDataParallel``.

FSDP1 joins the parameters of each wrapped module into one flat parameter, which a *handle* manages. Outside of the
forward and backward passes, a model's parameters are plain tensors with this rank's part: the flat parameters, or with
``use_orig_params`` slices of them.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn

from seamark._torch.modules import INTERNALS, STRUCTURE


class _WrapperAttributes(frozenset[str]):
    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or (str(name).startswith("_") and name not in STRUCTURE)


_OF_WRAPPER = _WrapperAttributes({"params", "training", "training_state"})


def internals_of(layer: nn.Module) -> frozenset[str]:
    """Returns the attributes of a module that torch or FSDP1 manages, and that a new process therefore has to keep.

    A wrapped layer has views of the whole weights, which each forward pass makes anew.
    """
    if _is_wrapper(type(layer)):
        return _OF_WRAPPER
    tensors = ((name, value) for name, value in vars(layer).items() if type(value) is torch.Tensor)
    views = {name for name, tensor in tensors if hasattr(tensor._base, "_is_flat_param")}
    return INTERNALS | views if views else INTERNALS


def _is_wrapper(kind: type) -> bool:
    """Whether ``kind`` is ``FullyShardedDataParallel`` or a subclass of it. This imports nothing."""
    return issubclass(kind, getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ()))


class FlatParameters:
    """The flat parameters of some models. It is false for models without FSDP1.

    A model may be the module inside of a wrapper, as a ``LightningModule`` is.
    """

    def __init__(self, models: Iterable[nn.Module]) -> None:
        layers = [layer for model in models for layer in model.modules()]
        self._handles = _handles_among(layers)
        weights = (weight for layer in layers for weight in layer.parameters(recurse=False))
        flattened = {id(weight) for weight in weights if getattr(weight, "_fsdp_flattened", False)}
        if others := flattened - self.ids():
            # Nothing leads from a module to its wrapper.
            found = _handles_among(gc.get_objects())
            self._handles += [handle for handle in found if not others.isdisjoint(map(id, _weights_of(handle)))]

    def __bool__(self) -> bool:
        return bool(self._handles)

    def ids(self, *, only_sharded: bool = False) -> set[int]:
        """Returns the ids of the parameters that FSDP1 manages. With ``NO_SHARD``, these are not sharded."""
        handles = (handle for handle in self._handles if handle.uses_sharded_strategy or not only_sharded)
        return {id(weight) for handle in handles for weight in _weights_of(handle)}

    def views(self) -> Iterator[tuple[nn.Module, str]]:
        """Yields the layer and name of each weight, which a forward pass sets to a view of the whole flat parameter."""
        for handle in self._handles:
            for info in (*handle.flat_param._param_infos, *handle.flat_param._shared_param_infos):
                yield info.module, info.param_name

    @property
    def have_original_shapes(self) -> bool:
        """Whether the models' parameters have the names and shapes that they have without FSDP1."""
        return all(handle._use_orig_params and not handle.uses_sharded_strategy for handle in self._handles)

    @property
    def are_in_use(self) -> bool:
        """Whether a forward pass, a backward pass or ``summon_full_params`` is under way."""
        return any(handle._training_state.name != "IDLE" for handle in self._handles)

    @property
    def are_whole(self) -> bool:
        """Whether a weight or a gradient is not this rank's shard, as after a backward pass in ``no_sync``."""
        flat = (handle.flat_param for handle in self._handles)
        return any(
            tensor is not None and tensor.shape != parameter._sharded_size
            for parameter in flat
            for tensor in (parameter, parameter.grad)
        )

    def register_shards(self) -> None:
        """Puts the parameters back into their layers, where ``SHARD_GRAD_OP`` leaves views until the backward pass."""
        for handle in self._handles:
            if handle._skipped_use_sharded_views:
                handle._use_sharded_views()

    def free_whole_weights(self) -> None:
        """Makes the next forward pass gather the weights. Must be called on all ranks, before the shards are loaded.

        After a forward pass without a backward pass, FSDP1 keeps the whole weights, and uses them again.
        """
        for handle in self._handles:
            # The first forward pass creates this attribute.
            if hasattr(handle.flat_param, "_local_shard"):
                with torch.no_grad():
                    handle.reshard(handle.uses_sharded_strategy and not handle.needs_unshard())
                handle._prefetched = False


def _handles_among(things: Iterable[Any]) -> list[Any]:
    handles = (vars(thing).get("_handle") for thing in things if _is_wrapper(type(thing)))
    return [handle for handle in handles if handle is not None]


def _weights_of(handle: Any) -> list[Any]:
    return [*handle.flat_param._params] if handle._use_orig_params else [handle.flat_param]
