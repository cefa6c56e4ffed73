"""Accessors for private attributes of modules, their ``state_dict`` and gradient scalers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any

from torch import nn

SUBMODULES = "_modules"
"""The attribute of a module with its children by name."""
STRUCTURE = frozenset({SUBMODULES, "_parameters", "_buffers"})
"""The attributes with all that a module has registered."""
INTERNALS = frozenset(name for name in vars(nn.Module()) if "hook" in name) - {"_forward_hooks", "_forward_pre_hooks"}
"""The private hook attributes of ``nn.Module``, except for the forward hooks, which can change its output."""
WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module", "_forward_module")
"""The attributes in which wrappers of torch and Lightning keep a module."""

own_buffers: Callable[[Any], dict[str, Any]] = attrgetter("_buffers")
"""Returns a module's own buffer dict. Unlike ``named_buffers``, it is mutable and includes None entries."""
own_parameters: Callable[[Any], dict[str, Any]] = attrgetter("_parameters")
non_persistent_buffers: Callable[[Any], set[str]] = attrgetter("_non_persistent_buffers_set")
all_buffers: Callable[[Any], Iterable[Any]] = nn.Module.buffers
"""Returns the buffers of a module and its submodules.

Megatron's DistributedDataParallel shadows the ``buffers`` method with a list.
"""


def registered_names(thing: object) -> set[str]:
    """Returns the names of a module's direct parameters, buffers and children; empty for other objects."""
    return {name for kind in STRUCTURE for name in getattr(thing, kind, ())}


def name_of_wrapped(thing: object) -> str:
    """The attribute with the model inside a wrapper of DDP or ``torch.compile``; empty for other things."""
    return next((name for name in ("module", "_orig_mod") if name in getattr(thing, SUBMODULES, ())), "")


def has_reducer(thing: object) -> bool:
    """Whether ``thing`` is a DDP wrapper that is ready to reduce gradients."""
    return hasattr(thing, "reducer")


def loss_scale(scaler: Any) -> Any:
    """Returns a GradScaler's factor as a tensor, without waiting for the GPU; None if it has scaled nothing yet."""
    return scaler._get_scale_async()


def scaler_stages(scaler: object) -> Any:
    """A GradScaler's dict of how far each optimizer is in this step; None if the scaler is turned off."""
    return getattr(scaler, "_per_optimizer_states", None)


def public_name(name: str, wrappers: Iterable[str] = ()) -> str:
    """A parameter's name without what compilation, activation checkpointing and these DDP wrappers have added."""
    for path in sorted(wrappers, reverse=True):
        inner = f"{path}.module.".lstrip(".")
        name = f"{path}.".lstrip(".") + name.removeprefix(inner) if name.startswith(inner) else name
    return ".".join(part for part in name.split(".") if part not in WRAPPED)
