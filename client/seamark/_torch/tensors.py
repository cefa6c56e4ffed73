"""The shards, versions and inner tensors of tensors, and tensors in nested containers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any

import torch
from torch.utils._pytree import keystr, tree_leaves_with_path, tree_map_with_path
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map_only as tree_map_only

version_of: Callable[[torch.Tensor], int] = attrgetter("_version")
"""Returns a tensor's version counter, which counts in-place changes except those through ``.data``."""
shard_of: Callable[[Any], torch.Tensor] = attrgetter("_local_tensor")
"""This rank's part of a DTensor. ``to_local`` is slower, and autograd records it."""
OPERATORS = torch._C._VariableFunctions
"""The namespace of torch's built-in functions on tensors, such as ``torch.cos``."""
PART = ".."
"""Precedes the name of an inner tensor in a key. No name of a parameter or a buffer contains it."""
PAGED_FOR = "page_deviceid"
"""The attribute with a GPU's index that bitsandbytes gives a CPU tensor in CUDA's managed memory."""
_PLAIN = (torch.Tensor, torch.nn.Parameter)


def local(tensor: Any) -> torch.Tensor:
    """The memory of a parameter on this rank: its shard, if it is sharded."""
    found: torch.Tensor = tensor._local_tensor if is_sharded(tensor) else tensor.data
    return found


def locals_of(tensors: Iterable[Any]) -> list[torch.Tensor]:
    """Applies `local` to many tensors. Plain tensors are returned as they are, which is faster."""
    found = [getattr(tensor, "_local_tensor", tensor) for tensor in tensors]
    return [tensor if type(tensor) is torch.Tensor and not tensor.requires_grad else tensor.data for tensor in found]


def unsharded(value: Any) -> Any:
    """The shard of a DTensor, and any other value itself. Unlike `local`, this runs no operator of a subclass."""
    return getattr(value, "_local_tensor", value)


def is_wrapper(value: object) -> bool:
    """Whether ``value``, or its shard, is of a subclass that implements the operators itself, as torchao's do."""
    kind: Any = type(getattr(value, "_local_tensor", value))
    if kind in _PLAIN or not issubclass(kind, torch.Tensor):
        return False
    return kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__


def inner_names(tensor: Any) -> list[str]:
    """The attributes of a wrapper that are its inner tensors. Empty if its class does not tell them."""
    try:
        names = tensor.__tensor_flatten__()[0] if tensor.layout is torch.strided else []
    except (AttributeError, NotImplementedError):
        return []
    return [name for name in names if isinstance(getattr(tensor, name), torch.Tensor)]


def parts_of(tensor: Any) -> dict[str, torch.Tensor]:
    """The plain tensors that hold this rank's values of ``tensor``, such as codes and scales, without copying them.

    Each key is a suffix for the tensor's name. It is empty for a plain tensor, and for a first inner tensor that has
    the wrapper's shape and dtype. A wrapper without `inner_names` is its own only part.
    """
    own = getattr(tensor, "_local_tensor", tensor)
    if type(own) in _PLAIN or not is_wrapper(own):
        return {"": paged_on_gpu(own) if hasattr(own, PAGED_FOR) else own.data}
    (suffix, first), *others = _innermost(own).items()
    is_alike = (first.shape, first.dtype) == (own.shape, own.dtype)
    return {"" if is_alike else suffix: first, **dict(others)}


def paged_on_gpu(tensor: torch.Tensor) -> torch.Tensor:
    """The memory of a tensor with `PAGED_FOR`, as a tensor on that GPU.

    Reading it on the CPU would move its pages there and back. Under WSL 2, that is a segfault while any kernel runs.
    """
    if not torch.cuda.is_initialized():
        return tensor
    device = torch.device("cuda", getattr(tensor, PAGED_FOR))
    memory = tensor.untyped_storage()
    on_device = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), device, memory.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=device)
    return view.set_(on_device, tensor.storage_offset(), tensor.shape, tensor.stride())


def _innermost(tensor: Any) -> dict[str, torch.Tensor]:
    own = unsharded(tensor)
    if not is_wrapper(own):
        return {"": own.data}
    if hasattr(own, "trigger_wait"):  # the result of a collective that may still be running
        own.trigger_wait()
    inner = ((name, _innermost(getattr(own, name))) for name in inner_names(own))
    return {PART + name + suffix: part for name, parts in inner for suffix, part in parts.items()} or {"": own}


def plain_parts(tensor: Any) -> list[torch.Tensor]:
    """The values of `parts_of`."""
    return list(parts_of(tensor).values())


def is_readable(tensor: torch.Tensor) -> bool:
    """Whether ``tensor`` is a plain, dense tensor with memory, on which all operators work."""
    return type(tensor) in _PLAIN and not (tensor.is_meta or tensor.is_nested) and has_memory(tensor)


def readable_parts(tensor: Any) -> list[torch.Tensor]:
    """The parts of a tensor for which `is_readable` holds."""
    return list(filter(is_readable, parts_of(tensor).values()))


def attributes_of_wrapper(tensor: torch.Tensor) -> dict[str, Any]:
    """The attributes of a wrapper, without the marks that ``torch.compile`` leaves on its inputs."""
    return {name: value for name, value in vars(tensor).items() if not name.startswith("_dynamo_")}


def new_wrapper(kind: type, shape: Sequence[int], strides: Sequence[int], dtype: Any, device: Any) -> Any:
    """Creates a wrapper without attributes. No code of its class runs."""
    return torch.Tensor._make_wrapper_subclass(kind, shape, strides=strides, dtype=dtype, device=device)


def is_sharded(value: object) -> bool:
    """Whether ``value`` is a DTensor."""
    return hasattr(value, "_local_tensor")


def has_memory(tensor: Any) -> bool:
    """Whether ``tensor`` has accessible storage.

    False for a lazy parameter, a parameter that FSDP has freed, and a stale CUDA graph output.
    """
    if torch.nn.parameter.is_lazy(tensor):
        return False
    own = getattr(tensor, "_local_tensor", tensor)
    if type(own) not in _PLAIN and (names := inner_names(own)):
        return all(has_memory(getattr(own, name)) for name in names)
    try:
        own.data_ptr()
        return bool(own.untyped_storage().nbytes() or not own.numel())
    except (RuntimeError, NotImplementedError):  # a sparse tensor, or one inside of torch.func
        return False


def sparse_parts(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, bool]:
    """Copies of a sparse tensor's indices and values, and whether it is coalesced. Coalescing would round its sums."""
    # A storage that NumPy has seen can't grow any more, and the next backward pass may have to resize these.
    return tensor._indices().clone(), tensor._values().clone(), tensor.is_coalesced()


def from_sparse_parts(parts: Any, like: torch.Tensor) -> torch.Tensor:
    """A sparse tensor with a copy of these parts, and the shape and device of ``like``."""
    indices, values = (part.to(like.device, copy=True) for part in parts[:2])
    with torch.sparse.check_sparse_tensor_invariants():
        return torch.sparse_coo_tensor(indices, values, like.shape, is_coalesced=parts[2])


def address_of(tensor: Any) -> int:
    """Where the memory of a tensor begins: that of its shard, and for a wrapper that of its first part."""
    own = getattr(tensor, "_local_tensor", tensor)
    return int((own if type(own) in _PLAIN else plain_parts(own)[0]).data_ptr())


def addresses_of(tensors: list[Any]) -> list[int]:
    """Applies `address_of` to many tensors."""
    return list(map(address_of, tensors))


def offset_of(tensor: Any) -> list[int]:
    """Where this rank's part begins in the whole tensor."""
    if not is_sharded(tensor):
        return [0] * int(tensor.dim())
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    return list(compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, tensor.placements)[1])


def largest_magnitudes(tensors: list[torch.Tensor]) -> torch.Tensor:
    """The largest absolute value of each tensor, computed with few kernels."""
    return torch.stack(torch._foreach_norm(tensors, math.inf))


def tensors_in(values: Any) -> list[torch.Tensor]:
    """All tensors in nested lists, tuples and dicts."""
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor)]


def on_gpu(state: Any) -> list[str]:
    """The paths of the tensors in a builtin state that are on a GPU."""
    if not torch.cuda.is_initialized():
        return []
    return [keystr(path) for path, leaf in tree_leaves_with_path(state) if getattr(leaf, "is_cuda", False)]


def to_gpu(state: Any, paths: list[str], gpu: torch.device) -> Any:
    """Returns ``state`` with the tensors at ``paths`` moved to ``gpu``."""
    wanted = set(paths)
    return map_tensors(lambda path, tensor: tensor.to(gpu) if path in wanted else tensor, state)


def tensors_by_path(state: Any) -> dict[str, torch.Tensor]:
    """The tensors in a builtin state, by the paths that `map_tensors` uses."""
    return {keystr(path): leaf for path, leaf in tree_leaves_with_path(state) if isinstance(leaf, torch.Tensor)}


def map_tensors(function: Callable[[str, torch.Tensor], torch.Tensor], state: Any) -> Any:
    """Returns ``state`` with each tensor replaced by ``function(path, tensor)``."""
    return tree_map_with_path(
        lambda path, leaf: function(keystr(path), leaf) if isinstance(leaf, torch.Tensor) else leaf, state
    )
