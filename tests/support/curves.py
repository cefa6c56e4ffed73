"""Reads the points that TensorBoard shows for a directory."""

from __future__ import annotations

import re
from pathlib import Path

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

DURATIONS = re.compile(r"[_/]runtime|_per_second|_time\b")
"""The names of the values that differ between any two runs of a trainer."""
HYPERPARAMETERS = "_hparams_/session_start_info"


def curves_in(directory: Path) -> list[tuple[int, str]]:
    """The step and the values of each point but durations, in the order in which they were written."""
    files = [list(LegacyEventFileLoader(str(file)).Load()) for file in directory.glob("*.tfevents.*")]
    # Names don't give the order of the files of one second.
    events = (event for file in sorted(filter(None, files), key=lambda file: file[0].wall_time) for event in file)
    points = [(event.step, str(event.summary)) for event in events if event.HasField("summary")]
    # Hyperparameters are a serialized map, whose order differs between processes.
    points = [(step, HYPERPARAMETERS if HYPERPARAMETERS in text else text) for step, text in points]
    return [point for point in points if not DURATIONS.search(point[1])]
