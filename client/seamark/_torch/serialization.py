"""Writes torch's file format without the CRC-32 of each tensor, which ``torch.load`` never checks."""

from __future__ import annotations

import pickle
from typing import Any

import torch
from torch import serialization

ALIGNMENT = 64


def save_without_crc(payload: object, file: Any) -> None:
    """Like ``torch.save``, but skips the CRCs, which cuts the work to a third.

    ``set_crc32_options`` is avoided because it would also affect the script's saves.
    """
    alignment = [ALIGNMENT] if hasattr(serialization, "_get_storage_alignment") else []  # from torch 2.7 on
    archive = torch._C.PyTorchFileWriter(file, False, *alignment)
    try:
        serialization._save(payload, archive, pickle, serialization.DEFAULT_PROTOCOL, False)
    finally:
        archive.write_end_of_file()
