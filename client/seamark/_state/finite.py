"""Finds the tensors that have NaN or inf."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping

import torch

from seamark._state.checksums import PIECE_BYTES
from seamark._state.encoding import host_pieces
from seamark._torch.tensors import is_readable, largest_magnitudes

FLOATS = {torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128}


def has_floats(value: object) -> bool:
    """Whether ``value`` is a plain floating-point or complex tensor that `Scan` can check. It skips all others."""
    return isinstance(value, torch.Tensor) and value.dtype in FLOATS and is_readable(value)


def is_finite(tensor: torch.Tensor) -> bool:
    """Whether a CPU tensor contains no NaN or inf. The tensor must satisfy `has_floats`."""
    values = _real(tensor)
    # The sum is the quickest pass, but finite values can add up to inf.
    return math.isfinite(values.sum()) or all(map(math.isfinite, values.aminmax()))


def _is_finite_on_host(tensor: torch.Tensor) -> bool:
    return all(is_finite(piece.view(tensor.dtype)) for piece in host_pieces(tensor, PIECE_BYTES))


def _real(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


class Scan[Name]:
    """Checks the current values of tensors for NaN and inf: immediately on the CPU, asynchronously on a GPU.

    Attributes:
        found: the names of the tensors found to be non-finite so far.
    """

    def __init__(self, tensors: Mapping[Name, torch.Tensor], but: Container[Name] = ()) -> None:
        self._names = list(tensors)
        self.found: set[Name] = set()
        on_gpus: dict[tuple[torch.device, torch.dtype], dict[Name, torch.Tensor]] = {}
        for name, tensor in tensors.items():
            if name in but or not has_floats(tensor) or not tensor.numel():
                continue
            if tensor.is_cuda:
                on_gpus.setdefault((tensor.device, tensor.dtype), {})[name] = tensor
            elif not is_finite(tensor):
                self.found.add(name)
        self._pending: list[tuple[torch.device, list[Name], torch.Tensor, torch.cuda.Event]] = []
        for (device, _), alike in on_gpus.items():
            try:
                self._begin_on_gpu(device, alike)
            except torch.OutOfMemoryError:
                self.found |= {name for name, tensor in alike.items() if not _is_finite_on_host(tensor)}

    def _begin_on_gpu(self, device: torch.device, alike: Mapping[Name, torch.Tensor]) -> None:
        with torch.cuda.device(device):
            largest = largest_magnitudes([*map(_real, alike.values())]).to("cpu", non_blocking=True)
            copied = torch.cuda.Event(blocking=True)
            copied.record()
        self._pending.append((device, list(alike), largest, copied))

    def result(self) -> list[Name]:
        """Waits for the GPUs, in any thread. Returns the names of the tensors that are not finite, in their order."""
        for device, names, largest, copied in self._pending:
            with torch.cuda.device(device):
                copied.synchronize()
            self.found |= {name for name, top in zip(names, largest.tolist(), strict=True) if not math.isfinite(top)}
        return [name for name in self._names if name in self.found] if self.found else []
