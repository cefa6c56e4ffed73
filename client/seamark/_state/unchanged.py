"""Leaves the frozen weights of a custom loop out of its snapshots, as long as they have their initial values.

The script loads them again after a failure. But ``requires_grad=False`` promises nothing: an EMA has it too, and a
layer may be unfrozen later. So each snapshot compares their checksums, and includes the tensors that have changed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from seamark._base.environment import KEEP_FROZEN
from seamark._base.exceptions import RestartAbort
from seamark._state.checksums import content_of
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.schema import BUFFERS, PackedState, entries, metadata
from seamark._state.training_state import TrainingState
from seamark._torch.group import gather, world_size
from seamark._torch.modules import all_buffers
from seamark._torch.tensors import has_memory, is_sharded, local, version_of

LEAST_BYTES = 16 << 20
"""The minimum total size of frozen tensors, in bytes, for which they are omitted from snapshots."""
LEAST_BUFFER = 64 << 10
"""The minimum size in bytes of a buffer that counts as frozen.

Quantized models keep weights in buffers; smaller buffers are usually statistics.
"""

Samples = Mapping[int, tuple[int, int]]


def sample_frozen(models: Iterable[nn.Module]) -> Samples:
    """Returns a cheap signature of each frozen tensor, keyed by id. Called at the start of any loop that may train."""
    frozen = {id(tensor): tensor for model in models for tensor in _frozen_in(model)}
    is_large = sum(tensor.numel() * tensor.itemsize for tensor in frozen.values()) >= LEAST_BYTES
    is_wanted = is_large and os.environ.get(KEEP_FROZEN, "") in ("", "0")
    return {key: _sample(tensor) for key, tensor in frozen.items()} if is_wanted else {}


def _frozen_in(model: nn.Module) -> Iterator[torch.Tensor]:
    buffers = (buffer for buffer in all_buffers(model) if buffer.numel() * buffer.itemsize >= LEAST_BUFFER)
    return (tensor for tensor in (*model.parameters(), *buffers) if not tensor.requires_grad and has_memory(tensor))


def _sample(tensor: torch.Tensor) -> tuple[int, int]:
    return 0 if tensor.is_inference() else version_of(tensor), digest_of_batch(tensor)


class UnchangedTensors:
    """The frozen tensors of a state that have not changed since `sample_frozen`."""

    def __init__(self, state: TrainingState, samples: Samples | None = None) -> None:
        self._state = state
        self._checksums = {
            place: content_of(local(tensor)).checksum
            for place, tensor in (self._tensors().items() if samples else ())
            if samples and id(tensor) in samples and samples[id(tensor)] == _sample(tensor)
        }

    def left_out_of(self, packed: PackedState) -> PackedState:
        """Replaces unchanged frozen tensors in ``packed`` with checksums. Once changed, a tensor is always saved."""
        unchanged: dict[str, dict[str, int]] = {}
        for (entry, name), checksum in list(self._checksums.items()):
            if name in packed[entry] and content_of(packed[entry][name]).checksum == checksum:
                unchanged.setdefault(entry, {})[name] = checksum
                del packed[entry][name]
            else:
                del self._checksums[entry, name]
        return packed | entries(unchanged=unchanged) if unchanged else packed

    def put_into(self, saved: PackedState, where: str) -> PackedState:
        """Fills in the frozen tensors that a saved state omits, from this process. Must be called on all ranks.

        Raises:
            RestartAbort: the tensors differ from those with which the state was saved.
        """
        own, problem = metadata(saved), ""
        tensors, whole = self._tensors() if "unchanged" in own else {}, dict[str, Any](saved)
        for entry, checksums in own.get("unchanged", {}).items():
            whole[entry] = dict(saved.get(entry, {}))
            for name in (name for name in checksums if (entry, name) in tensors):
                whole[entry][name] = tensor = local(tensors[entry, name]).detach()
                is_other_shard = is_sharded(tensors[entry, name]) and own["generators"][1] != world_size()
                found = self._checksums.get((entry, name)) or content_of(tensor).checksum
                if found != checksums[name] and not is_other_shard:
                    problem = f"{entry.removesuffix(BUFFERS)}.{name}"
        # The script may have loaded the others from its own checkpoint, which a later process need not find.
        left_out = own.get("unchanged", {})
        self._checksums = {at: known for at, known in self._checksums.items() if at[1] in left_out.get(at[0], ())}
        for name in filter(None, gather(problem)):
            raise RestartAbort(
                f"the run can't resume from {where}: the frozen tensor {name} has other values than at the first "
                "start, and snapshots leave frozen tensors out. Load the same model, with the same seed. For a "
                f"script that can't, start again with {KEEP_FROZEN}=1"
            )
        return whole

    def _tensors(self) -> dict[tuple[str, str], torch.Tensor]:
        buffers = {name + BUFFERS: dict(nn.Module.named_buffers(model)) for name, model in self._state.models()}
        tables = self._state.parameters | buffers
        return {(entry, name): tensor for entry, table in tables.items() for name, tensor in table.items()}
