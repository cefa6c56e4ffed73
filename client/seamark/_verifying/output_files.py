"""Reads the results in the files that a script has written: tensors, tables of metrics, and images."""

from __future__ import annotations

import csv
import importlib
import io
import json
import os
import re
import zipfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch

from seamark._verifying.digests import digest_of, leaves_of
from seamark._verifying.guard import TORCH_FILES
from seamark._verifying.records import Values

OF_SEAMARK = re.compile(r"/step_\d{8,}\.(pt|ckpt)$|/[_.]seamark")
OF_THE_CLOCK = re.compile(
    r"time(?!step)|dur|date(?<!update)|sec|speed|throughput|fps|mem|mfu|elapsed|(^|\.)(t|dt|eta)$"
)
"""The names of values that measure the machine, and so differ in any two runs."""
TABLES, IMAGES = (".csv", ".json", ".jsonl"), (".png", ".jpg", ".jpeg")
LARGEST_TABLE = 4 << 20


def written_files(work: str, cwd: str, unfinished: Collection[str], *, with_tables: bool) -> dict[str, Values]:
    """The results in the files below ``work``, by their paths from ``cwd``.

    Args:
        unfinished: the files that the script still has open.
        with_tables: whether logs count. Only ``--auto-resume`` keeps repeated steps out of them.
    """
    found = {}
    paths = (Path(directory, name) for directory, _, names in os.walk(work) for name in names)
    for path in sorted(paths):
        is_left_out = str(path) in unfinished or (path.suffix in TABLES and not with_tables)
        if not (is_left_out or path.is_symlink() or OF_SEAMARK.search(str(path).removeprefix(work))):
            # A file may be torn, or need classes of the script.
            with suppress(Exception):
                if results := _results(contents_of(path)):
                    found[os.path.relpath(path, cwd)] = {key: digest_of("file", leaf) for key, leaf in results.items()}
    return found


def contents_of(path: Path) -> dict[str, Any]:
    """The tensors and numbers in a file, without times; empty for an unknown format. It may run the file's code."""
    if path.suffix in TABLES and path.stat().st_size > LARGEST_TABLE:
        return {}
    with path.open("rb") as file:
        return {
            key: leaf
            for key, leaf in leaves_of("", _read(file, path.suffix))
            if (torch.is_tensor(leaf) and leaf.ndim) or not (isinstance(leaf, str) or OF_THE_CLOCK.search(key.lower()))
        }


def _results(leaves: dict[str, Any]) -> dict[str, Any]:
    """Selects the values of a file to compare: its floating-point tensors, or else all its numbers.

    Values stored next to weights, such as a logging counter, may differ harmlessly. So may RNG states.
    """
    tensors = {key: leaf for key, leaf in leaves.items() if torch.is_tensor(leaf)}
    weights = {key: tensor for key, tensor in tensors.items() if tensor.is_floating_point()}
    return weights if weights or any(tensor.dtype == torch.uint8 for tensor in tensors.values()) else leaves


def _read(file: IO[bytes], suffix: str) -> object:
    if suffix in (*TORCH_FILES, ".lora"):
        return torch.load(file, map_location="cpu", weights_only=False)
    if suffix == ".safetensors":
        return importlib.import_module("safetensors.torch").load(file.read())
    if suffix == ".zip":
        with zipfile.ZipFile(file) as archive:
            return {name: _read(io.BytesIO(archive.read(name)), Path(name).suffix) for name in archive.namelist()}
    if suffix in IMAGES:
        return np.frombuffer(file.read(), np.int8)
    if suffix in TABLES:
        return _table(file.read().decode("utf-8-sig", "replace"), suffix)
    return np.load(file) if suffix in (".npy", ".npz") else None


def _table(text: str, suffix: str) -> object:
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    if suffix == ".csv":
        return [{key: _number(cell) for key, cell in row.items()} for row in csv.DictReader(lines)]
    try:
        return json.loads(text)
    except ValueError:
        return list(map(json.loads, lines))


def _number(cell: Any) -> float | None:
    with suppress(TypeError, ValueError):
        return float(cell)
    return None
