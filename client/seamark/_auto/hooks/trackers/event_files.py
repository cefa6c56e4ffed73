"""Gives a script that reads one of TensorBoard's event files the points that the file would have without restarts.

Each attempt begins a new file, which is a *part* of the one that an undisturbed run writes.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

from seamark._auto.files import spelling
from seamark._auto.files.aside import EVENTS
from seamark._auto.record.events import Wrote, only
from seamark._auto.run.script_run import current_run
from seamark._base.patching import after_call

READER = "tensorboard.backend.event_processing.event_accumulator"

_chosen: dict[str, str] = {}
"""The part that stands for the whole file in this process, by the file's first part."""


def patch_reader(module: Any) -> None:
    """Makes an ``EventAccumulator`` of a single part read all parts."""
    make_loader = module._GeneratorFromPath

    def read_all_parts(reader: Any) -> None:
        run = current_run()
        if run is None or not run.is_in_script or not os.path.isfile(reader.path):
            return
        path = spelling.spelled(os.fspath(reader.path))
        parts = _parts_of(path, only(Wrote, run.record.read()), run.record.absolute)
        # A script that goes through all files must get each point once.
        is_chosen = _chosen.setdefault(parts[0], path) == path
        loaders = [make_loader(part) for part in parts if is_chosen and os.path.isfile(part)]
        reader._generator = SimpleNamespace(Load=lambda: (event for each in loaders for event in each.Load()))

    after_call(module.EventAccumulator, "__init__", read_all_parts)


def _parts_of(path: str, writes: Iterable[Wrote], absolute: Callable[[str], str]) -> list[str]:
    """Returns the file of each attempt that the same rank has begun as its n-th in the directory, like ``path``."""
    by_process = defaultdict[tuple[str, int, str, str], list[str]](list)
    for write in sorted(writes, key=lambda write: write.at):
        file = absolute(write.path)
        files = by_process[write.program, write.rank, write.job, write.restarts]
        if EVENTS in file and os.path.dirname(file) == os.path.dirname(path) and file not in files:
            files.append(file)
    by_writer = defaultdict[tuple[str, int, int], list[str]](list)
    for (program, rank, _, _), files in by_process.items():
        for number, file in enumerate(files):
            by_writer[program, rank, number].append(file)
    return next((parts for parts in by_writer.values() if path in parts), [path])
