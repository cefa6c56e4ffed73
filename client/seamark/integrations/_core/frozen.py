"""The weights of a pretrained model that a training leaves alone, as LoRA does.

They are often a hundred times the rest, and the script loads them again after a fault. So a snapshot has only enough
of them to tell whether the new process has the same ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from seamark._base.exceptions import RestartAbort
from seamark._state.checksums import checksum
from seamark._state.encoding import bytes_of
from seamark._torch.group import on_all_ranks, world_size
from seamark._torch.tensors import addresses_of, is_sharded, local, plain_parts, version_of

SAMPLE_BYTES = 64


class FrozenWeights:
    """Weights that are no part of the state.

    Attributes:
        ids: of these tensors.
    """

    def __init__(self, weights: Iterable[torch.Tensor]) -> None:
        self._weights = list(weights)
        self.ids = set(map(id, self._weights))
        self._checksums = {id(weight): (_version(weight), _checksum_of(weight)) for weight in self._weights}
        self._addresses: list[int] = []
        self._views: list[torch.Tensor] = []

    def packed(self) -> tuple[int, int, torch.Tensor] | None:
        """The number of ranks, the checksum of the weights, and some present bytes of each."""
        return (world_size(), self._checksum(), self._sample()) if self._weights else None

    def check(self, saved: Any, step: int, directory: str) -> None:
        """Ends the job if a saved state belongs to other weights. All ranks call this together."""
        ranks, total, sample = saved or (world_size(), 0, None)
        is_same = total == self._checksum() and (sample is None or torch.equal(sample, self._sample().cpu()))
        if not on_all_ranks(is_same or (ranks != world_size() and any(map(is_sharded, self._weights)))):
            raise RestartAbort(
                f"the training can't continue from step {step}: its frozen weights are not those that the script has "
                "loaded now, and snapshots leave them out. Load the same model, and set a seed before. If the training "
                "changes these weights, add the callback AutoResume(keep_frozen=True)"
                + (directory and f". To start again, remove {directory}")
            )

    def _checksum(self) -> int:
        """Only a weight that torch has seen change is read again."""
        for weight in self._weights:
            if (version := _version(weight)) != self._checksums[id(weight)][0]:
                self._checksums[id(weight)] = version, _checksum_of(weight)
        return sum(own for _, own in self._checksums.values())

    def _sample(self) -> torch.Tensor:
        """The version of a tensor would not show a change by ``.data``, with which PEFT merges an adapter."""
        parts = [part for weight in self._weights for part in plain_parts(weight)]
        addresses = addresses_of(parts)
        if addresses != self._addresses:
            whole = (bytes_of(local(part)) for part in parts)
            self._addresses, self._views = addresses, [data[len(data) // 2 :][:SAMPLE_BYTES] for data in whole]
        device = self._views[0].device
        return torch.cat([view if view.device == device else view.to(device) for view in self._views])


def _checksum_of(weight: torch.Tensor) -> int:
    return sum(checksum(local(part)) for part in plain_parts(weight))


def _version(weight: torch.Tensor) -> int:
    return 0 if weight.is_inference() else version_of(weight)
