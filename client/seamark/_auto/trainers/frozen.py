"""Verifies frozen pretrained weights, such as the base model in LoRA, which snapshots omit.

Frozen weights are often a hundred times larger than the rest of the state, and the script reloads them after a failure.
So a snapshot stores only enough to check that the restarted process has the same weights. They may differ in
their last bits, as a table does that another CPU or GPU has computed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from seamark._base.aborts import RunRefused
from seamark._state.checksums import checksum
from seamark._state.encoding import CARRIERS, bytes_of, is_dense
from seamark._state.last_bits import Sketcher, name_other_last_bits
from seamark._torch.group import on_all_ranks, world_size
from seamark._torch.tensors import addresses_of, is_sharded, local, plain_parts, version_of

SAMPLE_BYTES = 64


class FrozenWeights:
    """Fingerprints the frozen weights that are excluded from the saved state.

    Args:
        weights: the frozen tensors.
        names: their names in messages, by ``id()``.

    Attributes:
        ids: the ``id()`` of each frozen tensor.
    """

    def __init__(self, weights: Iterable[torch.Tensor], names: Mapping[int, str] | None = None) -> None:
        self._weights, self._names = list(weights), names or {}
        self.ids = set(map(id, self._weights))
        self._checksums = {id(weight): (_version(weight), _checksum_of(weight)) for weight in self._weights}
        sketcher = Sketcher()
        self._sketches = {
            id(weight): (self._checksums[id(weight)][1], _sample_bytes(weight), _sketch_of(weight, sketcher))
            for weight in self._weights
        }
        self._addresses: list[int] = []
        self._views: list[torch.Tensor | None] = []
        """The sample of each dense part. That of any other is a copy, and so is read each time."""

    def packed(self) -> tuple[int, int, torch.Tensor] | None:
        """Returns the world size, the weights' checksum and a byte sample of each weight, or None without weights."""
        return (world_size(), self._checksum(), self._sample()) if self._weights else None

    def sketches(self) -> list[tuple[int, int, bytes]]:
        """Returns ``Metadata.frozen_sketches``. Call it after `packed`."""
        return [self._sketches[id(weight)] for weight in self._weights]

    def check(self, saved: Any, step: int, directory: str, sketches: Sequence[tuple[int, int, bytes]] = ()) -> None:
        """Aborts the job if the state was saved with different frozen weights. All ranks must call it."""
        ranks, total, sample = saved or (world_size(), 0, None)
        is_same = total == self._checksum() and (sample is None or torch.equal(sample, self._sample().cpu()))
        is_same = is_same or (ranks != world_size() and any(map(is_sharded, self._weights)))
        near = [] if is_same else self._with_other_last_bits(sample, sketches)
        if not on_all_ranks(is_same or bool(near)):
            raise RunRefused(
                f"the run can't resume from step {step}: its frozen weights differ from the ones that the script has "
                "just loaded, and snapshots don't include frozen weights. Load the same model, and set a seed before "
                "creating it. If training changes these weights, add the callback AutoResume(keep_frozen=True)"
                + (directory and f". To start again, remove {directory}")
            )
        name_other_last_bits(near)

    def _with_other_last_bits(self, sample: Any, sketches: Sequence[tuple[int, int, bytes]]) -> list[str]:
        """Returns the names of the weights that differ, or none if one of them differs by more than its last bits."""
        sizes = [size for _, size, _ in sketches]
        if not sizes or sizes != [size for _, size, _ in self.sketches()] or sum(sizes) != len(sample):
            return []
        names, sketcher = [], Sketcher()
        samples = zip(sample.split(sizes), self._sample().cpu().split(sizes), strict=True)
        for weight, (total, _, sketch), (before, now) in zip(self._weights, sketches, samples, strict=True):
            if total != self._checksums[id(weight)][1] and sketcher.is_near(local(weight), sketch):
                names.append(self._names.get(id(weight), "weight"))
            elif total != self._checksums[id(weight)][1] or not torch.equal(before, now):
                return []
        return names

    def _checksum(self) -> int:
        """Returns the checksum of all frozen weights, rereading only those whose version counter has changed."""
        for weight in self._weights:
            if (version := _version(weight)) != self._checksums[id(weight)][0]:
                self._checksums[id(weight)] = version, _checksum_of(weight)
                if (total := self._checksums[id(weight)][1]) != self._sketches[id(weight)][0]:
                    # The script has changed this weight, so no other hardware can explain a difference.
                    self._sketches[id(weight)] = total, _sample_bytes(weight), b""
        return sum(own for _, own in self._checksums.values())

    def _sample(self) -> torch.Tensor:
        """Returns a few bytes from the middle of each frozen weight.

        The sample detects writes through ``.data``, which PEFT uses to merge an adapter and which version counters
        miss.
        """
        parts = [part for weight in self._weights for part in plain_parts(weight)]
        addresses = addresses_of(parts)
        if addresses != self._addresses:
            self._addresses = addresses
            self._views = [_middle_of(part) if is_dense(part) else None for part in parts]
        samples = [_middle_of(part) if view is None else view for part, view in zip(parts, self._views, strict=True)]
        device = samples[0].device
        return torch.cat([sample if sample.device == device else sample.to(device) for sample in samples])


def _middle_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the sample of a tensor's bytes, in the order of its indices, without a copy of the whole tensor."""
    start = tensor.nbytes // 2
    if not is_dense(tensor):
        first, start = divmod(start, tensor.itemsize)
        end = min(first + SAMPLE_BYTES // tensor.itemsize + 1, tensor.numel())
        bits = tensor.resolve_conj().resolve_neg().view(CARRIERS[tensor.itemsize])
        tensor = bits.take(torch.arange(first, end, device=tensor.device))
    return bytes_of(tensor)[start:][:SAMPLE_BYTES]


def _checksum_of(weight: torch.Tensor) -> int:
    return sum(checksum(part) for part in plain_parts(weight))


def _sample_bytes(weight: torch.Tensor) -> int:
    sizes = (part.nbytes for part in plain_parts(weight))
    return sum(min(size - size // 2, SAMPLE_BYTES) for size in sizes)


def _sketch_of(weight: torch.Tensor, sketcher: Sketcher) -> bytes:
    """Returns the sketch of a weight. A quantized one has none."""
    parts = list(plain_parts(weight))
    return sketcher.sketch(local(weight)) if len(parts) == 1 and parts[0].dtype == weight.dtype else b""


def _version(weight: torch.Tensor) -> int:
    return 0 if weight.is_inference() else version_of(weight)
