"""Writes torch's file format without checksums, and reads the tensors in a plain pickle."""

from __future__ import annotations

import io
import pickle
from collections import OrderedDict
from typing import Any

import torch
from torch import serialization

ALIGNMENT = 64


def save_without_crc(payload: object, file: Any) -> None:
    """Like ``torch.save``, but skips the CRCs, which ``torch.load`` never checks. That cuts the work to a third.

    ``set_crc32_options`` is avoided because it would also affect the script's saves.
    """
    alignment = [ALIGNMENT] if hasattr(serialization, "_get_storage_alignment") else []  # from torch 2.7 on
    archive = torch._C.PyTorchFileWriter(file, False, *alignment)
    try:
        serialization._save(payload, archive, pickle, serialization.DEFAULT_PROTOCOL, False)
    finally:
        archive.write_end_of_file()


class _StorageReader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Resolves the name of a class of storages to their dtype."""
        if module != "torch" or name not in (dtypes := torch.storage._storage_type_to_dtype_map()):
            raise pickle.UnpicklingError(f"the pickle names {module}.{name} in the place of a storage")
        return dtypes[name]

    def persistent_load(self, reference: Any) -> Any:
        """Returns the dtype of the storage that a reference stands for."""
        return reference[1]


def _storage_from(data: bytes) -> Any:
    """Reads the bytes that a plain pickle has for a storage. torch's own function unpickles them without limits."""
    file = io.BytesIO(data)
    # They have a magic number, a version, facts about the system, the storage, its key, its length, and its memory.
    *_, dtype, _ = (_StorageReader(file).load() for _ in range(5))
    memory = torch.UntypedStorage.from_buffer(file.read()[8:], dtype=torch.uint8)
    return torch.storage.TypedStorage(wrap_storage=memory, dtype=dtype, _internal=True)


TENSOR_BUILDERS: dict[tuple[str, str], Any] = {
    ("collections", "OrderedDict"): OrderedDict,
    ("torch._utils", "_rebuild_tensor_v2"): torch._utils._rebuild_tensor_v2,
    ("torch.storage", "_load_from_bytes"): _storage_from,
}
"""For each name in the pickle of a plain CPU tensor, a function that runs no code of that pickle."""
