"""Tells a frozen tensor that other hardware has computed with other last bits from one with other values.

A checksum only says that two tensors differ. A *sketch* says by how much: it has a few sums of all elements with fixed
random signs, and the distance between two sketches estimates that between the tensors. Snapshots store sketches, so the
algorithm must not change.
"""

from __future__ import annotations

import hashlib
import math
import struct
from collections.abc import Iterator, Sequence

import torch

from seamark._worker.connection.notices import some, tell_user
from seamark._worker.errors.suspects import SUSPECTS

SUMS = struct.Struct("<16d")
PIECE = 1 << 20
ROUNDING = 1e-6
"""The relative error that a few operations in float32 can have. Fine-tuning changes weights by far more."""
OF_TABLES = 2e-3
"""The relative error of a computed table. A sine multiplies the last bit of its frequency by the position."""

_FLOATS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)
_SIGNS = bytes([1, 255]) * 128


class Sketcher:
    """Computes sketches. It keeps a megabyte on each device, so don't keep it."""

    def __init__(self) -> None:
        self._signs: dict[torch.device, torch.Tensor] = {}

    def sketch(self, tensor: torch.Tensor) -> bytes:
        """Returns the sketch of a plain tensor. It is empty for integers and quantized values, which must be equal."""
        if not (pieces := list(_pieces(tensor))):
            return b""
        signs, sums = self._signs_on(tensor.device), SUMS.size // 8
        total = torch.zeros(sums, dtype=torch.float64, device=tensor.device)
        for piece in pieces:
            signed = torch.nn.functional.pad(piece * signs[: len(piece)], (0, -len(piece) % sums))
            total += signed.view(-1, sums).sum(0, dtype=torch.float64)
        return SUMS.pack(*total.tolist())

    def is_near(self, tensor: torch.Tensor, saved: bytes, *, is_buffer: bool = False) -> bool:
        """Whether ``tensor`` differs from the one with the sketch ``saved`` by no more than rounding explains."""
        if not saved or not (own := self.sketch(tensor)):
            return False
        pieces = list(_pieces(tensor))
        norm = math.hypot(*(float(torch.linalg.vector_norm(piece.double())) for piece in pieces))
        # Fine-tuning changes parameters. Among these, only sines and cosines reach 1 and never exceed it.
        is_table = is_buffer or (tensor.dim() > 1 and 0.9999 <= max(float(p.abs().max()) for p in pieces) <= 1)
        # In a shorter format, few elements change, but each by a whole step.
        allowed = OF_TABLES if is_table else math.sqrt(ROUNDING * max(ROUNDING, torch.finfo(pieces[0].dtype).eps))
        return math.dist(SUMS.unpack(own), SUMS.unpack(saved)) <= allowed * norm < math.inf

    def _signs_on(self, device: torch.device) -> torch.Tensor:
        if device not in self._signs:
            signs = bytearray(hashlib.shake_128(b"signs").digest(PIECE).translate(_SIGNS))
            self._signs[device] = torch.frombuffer(signs, dtype=torch.int8).to(device)
        return self._signs[device]


def _pieces(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    plain = tensor.detach()
    if type(plain) is torch.Tensor and plain.numel() and not plain.is_meta:
        real = torch.view_as_real(plain.resolve_conj()) if plain.is_complex() else plain
        if real.dtype in _FLOATS:
            yield from real.reshape(-1).split(PIECE)


def name_other_last_bits(names: Sequence[str]) -> None:
    """Tells the user that the run resumes with this process's values of these frozen tensors."""
    if names:
        SUSPECTS.add_lost(names, "frozen, and computed with other last bits than before")
        tell_user(
            f"the run resumes with the frozen {some(names, ', ')} as the script has just computed it, which differs in "
            "its last bits from before, as it does on another CPU or GPU. So the result may differ slightly",
            tuple(names),
        )
