"""Leaves the frozen weights of a custom loop out of its snapshots, as long as they have their initial values.

The script loads them again after a failure. But ``requires_grad=False`` promises nothing: an EMA has it too, and a
layer may be unfrozen later. So each snapshot compares their checksums, and includes the tensors that have changed.

Another CPU or GPU computes a table, such as that of positions, with other last bits. Small tables are therefore saved,
and a tensor that is left out may differ by as much as ``last_bits`` allows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from seamark._base.aborts import RunRefused
from seamark._base.job_settings import KEEP_FROZEN, LEAVE_OUT
from seamark._state.checksums import content_of
from seamark._state.last_bits import Sketcher, name_other_last_bits
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.schema import BUFFERS, PackedState, entries, metadata
from seamark._state.training_state import TrainingState
from seamark._state.variables import leave_out
from seamark._torch.group import gather, world_size
from seamark._torch.modules import all_buffers
from seamark._torch.tensors import has_memory, is_sharded, parts_of, plain_parts, version_of
from seamark._worker.errors.suspects import SUSPECTS

LEAST_BYTES = 16 << 20
"""The minimum total size of frozen tensors, in bytes, for which they are omitted from snapshots."""
LEAST_BUFFER = 64 << 10
"""The minimum size in bytes of a buffer that counts as frozen.

Quantized models keep weights in buffers; smaller buffers are usually statistics.
"""
MOST_TABLE_BYTES = 16 << 20
"""The maximum total size of floating-point buffers, in bytes, for which they are saved although they are frozen."""

Samples = Mapping[int, tuple[int, int]]


def sample_frozen(models: Iterable[nn.Module]) -> Samples:
    """Returns a cheap signature of each frozen tensor, keyed by id. Called at the start of any loop that may train."""
    frozen = {id(tensor): tensor for model in models for tensor in _frozen_in(model)}
    is_large = sum(tensor.numel() * tensor.itemsize for tensor in frozen.values()) >= LEAST_BYTES
    is_wanted = is_large and not KEEP_FROZEN.read()
    tables = {key: tensor.numel() * tensor.itemsize for key, tensor in frozen.items() if _may_be_table(tensor)}
    saved = tables if sum(tables.values()) <= MOST_TABLE_BYTES else {}
    return {key: _sample(tensor) for key, tensor in frozen.items() if key not in saved} if is_wanted else {}


def _may_be_table(tensor: torch.Tensor) -> bool:
    return not isinstance(tensor, nn.Parameter) and (tensor.is_floating_point() or tensor.is_complex())


def _frozen_in(model: nn.Module) -> Iterator[torch.Tensor]:
    buffers = (buffer for buffer in all_buffers(model) if buffer.numel() * buffer.itemsize >= LEAST_BUFFER)
    return (tensor for tensor in (*model.parameters(), *buffers) if not tensor.requires_grad and has_memory(tensor))


def _sample(tensor: torch.Tensor) -> tuple[int, int]:
    return 0 if tensor.is_inference() else version_of(tensor), digest_of_batch(plain_parts(tensor))


class UnchangedTensors:
    """The frozen tensors of a state that have not changed since `sample_frozen`."""

    def __init__(self, state: TrainingState, samples: Samples | None = None) -> None:
        self._state = state
        tensors = self._tensors() if samples else {}
        self._checksums = {
            place: content_of(part).checksum
            for place, (tensor, part) in tensors.items()
            if samples and id(tensor) in samples and samples[id(tensor)] == _sample(tensor)
        }
        sketcher = Sketcher()
        self._sketches = {place: sketcher.sketch(tensors[place][1]) for place in self._checksums}

    def has(self, entry: str, name: str) -> bool:
        """Returns whether a tensor had its initial value at the latest snapshot."""
        return (entry, name) in self._checksums

    def left_out_of(self, packed: PackedState) -> PackedState:
        """Replaces unchanged frozen tensors in ``packed`` with checksums. Once changed, a tensor is always saved."""
        unchanged: dict[str, dict[str, int]] = {}
        for (entry, name), checksum in list(self._checksums.items()):
            if name in packed[entry] and content_of(packed[entry][name]).checksum == checksum:
                unchanged.setdefault(entry, {})[name] = checksum
                del packed[entry][name]
            else:
                del self._checksums[entry, name]
        sketches = {entry: {name: self._sketches[entry, name] for name in names} for entry, names in unchanged.items()}
        return packed | entries(unchanged=unchanged, unchanged_sketches=sketches) if unchanged else packed

    def put_into(self, saved: PackedState, where: str) -> PackedState:
        """Fills in the frozen tensors that a saved state omits, from this process. Must be called on all ranks.

        Raises:
            RestartAbort: the tensors differ by more than their last bits from those with which the state was saved.
        """
        own, problem, near, sketcher = metadata(saved), "", list[str](), Sketcher()
        tensors, whole = self._tensors() if "unchanged" in own else {}, dict[str, Any](saved)
        for entry, checksums in own.get("unchanged", {}).items():
            whole[entry] = dict(saved.get(entry, {}))
            for name in (name for name in checksums if (entry, name) in tensors):
                owner, tensor = tensors[entry, name]
                whole[entry][name] = tensor
                is_other_shard = is_sharded(owner) and own["generators"][1] != world_size()
                found = self._checksums.get((entry, name)) or content_of(tensor).checksum
                if found == checksums[name] or is_other_shard:
                    continue
                SUSPECTS.has_other_frozen = True
                shown = f"{entry.removesuffix(BUFFERS)}.{name}"
                sketch = own.get("unchanged_sketches", {}).get(entry, {}).get(name, b"")
                if leave_out.left_out().covers(shown):
                    SUSPECTS.add_lost([shown], leave_out.REASON)
                elif sketcher.is_near(tensor, sketch, is_buffer=entry.endswith(BUFFERS)):
                    near.append(shown)
                else:
                    problem = shown
        # The script may have loaded the others from its own checkpoint, which a later process need not find.
        left_out = own.get("unchanged", {})
        self._checksums = {at: known for at, known in self._checksums.items() if at[1] in left_out.get(at[0], ())}
        for name in filter(None, gather(problem)):
            raise RunRefused(
                f"the run can't resume from {where}: the frozen tensor {name} has other values than at the first "
                "start, and snapshots leave frozen tensors out. Load the same model, with the same seed. For a "
                f"script that can't, start again with {KEEP_FROZEN}=1. To resume with the new values of this tensor, "
                f"add its name to {LEAVE_OUT}"
            )
        name_other_last_bits(near)
        return whole

    def _tensors(self) -> dict[tuple[str, str], tuple[torch.Tensor, torch.Tensor]]:
        """Returns each plain tensor after its weight or buffer, by its place in a packed state."""
        buffers = {name + BUFFERS: dict(nn.Module.named_buffers(model)) for name, model in self._state.models()}
        tables = self._state.parameters | buffers
        return {
            (entry, name + suffix): (tensor, part)
            for entry, table in tables.items()
            for name, tensor in table.items()
            for suffix, part in parts_of(tensor).items()
        }
