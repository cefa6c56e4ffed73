"""Reduces tensors and builtin values to a `ValueDigest` each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
import xxhash
from torch import nn

from seamark._torch.tensors import is_sharded, is_wrapper, parts_of, shard_of
from seamark._verifying.records import Kind, ValueDigest, Values

PARTS = 16
"""The maximum number of chunks of a tensor whose sums are stored in its digest."""


def digests_of(kind: Kind, name: str, state: object) -> Values:
    """The digests of all leaves of a state, by their paths."""
    return {path: digest_of(kind, leaf) for path, leaf in leaves_of(name, state)}


def leaves_of(name: str, state: Any) -> Iterator[tuple[str, Any]]:
    """The tensors and builtin values in a state, with their paths."""
    entries: Iterable[tuple[object, object]] = ()
    if isinstance(state, nn.Module):
        entries = state.state_dict().items()
    elif isinstance(state, Mapping):
        entries = state.items()
    elif isinstance(state, list | tuple):
        entries = enumerate(state)
    elif isinstance(state, np.ndarray | np.generic):
        if state.dtype.kind in "biufc":
            yield name, torch.from_numpy(np.array(state))
    elif is_wrapper(state):
        entries = [
            (suffix.lstrip(".") or "values", part) for suffix, part in parts_of(state).items() if not is_wrapper(part)
        ]
    elif isinstance(state, torch.Tensor | int | float | str):
        yield name, state
    for key, entry in entries:
        yield from leaves_of(f"{name}{key}" if name[-1:] in ("", " ", ".") else f"{name}.{key}", entry)


def digest_of(kind: Kind, leaf: Any) -> ValueDigest:
    """The digest of a tensor, a number or a text."""
    if isinstance(leaf, str):
        return ValueDigest(kind, repr(leaf))
    if not isinstance(leaf, torch.Tensor):
        # A checkpoint may give back 0.0 for 0.
        is_whole = isinstance(leaf, float) and leaf.is_integer() and abs(leaf) < 1e15
        return ValueDigest(
            kind, repr(int(leaf) if is_whole else leaf), _finite([float(leaf)] if abs(leaf) < 1e300 else [])
        )
    tensor = shard_of(leaf) if is_sharded(leaf) else leaf
    if nn.parameter.is_lazy(tensor) or tensor.is_meta or not tensor.numel():
        return ValueDigest(kind, "empty")
    tensor = tensor.detach().to_dense().cpu()
    tensor = tensor.dequantize() if tensor.is_quantized else tensor
    tensor = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).flatten().contiguous()
    if tensor.numel() == 1:
        single = digest_of(kind, tensor.item())
        return ValueDigest(kind, single.exact, single.sums, is_tensor=True)
    # numpy has no bfloat16 and no float8. float32 holds their values exactly.
    numbers = (tensor.float() if tensor.is_floating_point() and tensor.itemsize < 4 else tensor).numpy(force=True)
    starts = range(0, len(numbers), -(-len(numbers) // PARTS))
    with np.errstate(all="ignore"):
        sums = np.add.reduceat(numbers, starts, dtype=np.float64)
    # This module can't use ``_state``: it is loaded right after torch, when one of those may be half imported.
    return ValueDigest(kind, f"#{len(numbers)}:{xxhash.xxh3_64_hexdigest(numbers)}", _finite(sums), is_tensor=True)


def _finite(numbers: Any) -> tuple[float, ...]:
    return tuple(np.nan_to_num(numbers, posinf=0.0, neginf=0.0).tolist())
