"""Reads the files that a run has left by their content, and finds those that differ."""

from __future__ import annotations

import contextlib
import gzip
import importlib
import json
import re
import sqlite3
import zipfile
from pathlib import Path

import torch

from recipes import probe, text_logs
from support.curves import DURATIONS, curves_in

DATES = re.compile(r"(?<![\d.])\d{19}|[A-Z][a-z]{2}\d\d_\d\d-\d\d-\d\d(_[\w.-]*\w)?")
"""A date in a name. transformers puts the name of the host behind it."""
PIDS = re.compile(r"(?<=scores-rank\d-)\d+")
"""The process in the name of a rank's file."""


def comparable(digests: dict[str, str], home: Path) -> dict[str, str]:
    """The digests without what differs between any two runs: durations, dates and the working directory."""

    def general(text: str) -> str:
        return DATES.sub("TIME", text.replace(str(home), ""))

    return {general(key): general(text) for key, text in digests.items() if not DURATIONS.search(key)}


def tree_of(home: Path) -> dict[str, list[dict[str, str]]]:
    """The digests of all below ``home/work``, by path. TensorBoard's files count as the content of their directory."""
    tree: dict[str, list[dict[str, str]]] = {}
    for path in sorted((home / "work").rglob("*")):
        if ".tfevents." not in path.name:
            try:
                content = _content(path)
            except Exception as error:
                content = f"unreadable in {home.name}: {error!r}"
            name = DATES.sub("TIME", str(path.relative_to(home / "work")))
            tree.setdefault(PIDS.sub("PID", name), []).append(comparable(probe.digests(content), home))
    return tree


def _content(path: Path) -> object:
    if path.is_dir():
        return curves_in(path) if any(path.glob("*.tfevents.*")) else "a directory"
    if path.name == "training_args.bin":
        return "a pickle with the paths and the ranks' addresses"
    if path.stem == text_logs.STEM:
        return text_logs.lines_of_run(path)
    match path.suffix:
        case ".pt" | ".pth" | ".ckpt":
            return torch.load(path, map_location="cpu", weights_only=False)
        case ".json":
            return json.loads(path.read_text())
        case ".gz":
            return gzip.decompress(path.read_bytes()).split(b"\n")
        case ".zip":
            with zipfile.ZipFile(path) as archive:
                return [(entry.filename, archive.read(entry)) for entry in archive.infolist()]
        case ".parquet":
            return importlib.import_module("pyarrow.parquet").ParquetFile(path).read().to_pylist()
        case ".h5":
            with importlib.import_module("h5py").File(path) as file:
                return {name: array[:] for name, array in file.items()}
        case ".db":
            with contextlib.closing(sqlite3.connect(path)) as database:
                return list(database.iterdump())
    return path.read_bytes().split(b"\n")


def differing(wanted: dict[str, object], found: dict[str, object]) -> list[str]:
    """The keys whose values differ, are missing or are extra."""
    return [key for key in wanted | found if wanted.get(key) != found.get(key)]
