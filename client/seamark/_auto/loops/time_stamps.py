"""Restores the timestamps that the first attempt's setup code put into the script's variables.

A script may put the time into an output's name, but create the output only inside the loop, where no symlink can
redirect it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import PosixPath
from typing import Any

from seamark._auto.files.spelling import spelled
from seamark._auto.record import names
from seamark._auto.run.script_run import ScriptRun
from seamark._base.shown_paths import shown_path
from seamark._state.variables import kinds
from seamark._state.variables.baseline import Baseline, Contents
from seamark._worker.connection.notices import tell_user

LONGEST = 500


def record(run: ScriptRun, baseline: Baseline, loop: tuple[str, int]) -> None:
    """Records the timestamps in each variable or attribute, but not the rest of its text, which may be secret."""
    if stamps := {name: names.STAMP.findall(text) for name, _, _, text in _with_time(run, baseline)}:
        run.note(_note_of(run, loop), stamps | run.notes.get(_note_of(run, loop), {}))


def put_back(run: ScriptRun, baseline: Baseline, loop: tuple[str, int]) -> bool:
    """Restores the timestamps saved by `record`. Returns whether a value changed, which invalidates ``baseline``."""
    has_changed, stamps = False, run.notes.get(_note_of(run, loop), {})
    for name, holder, key, text in list(_with_time(run, baseline)) if stamps else ():
        # A path that exists, and is no link, is an input or a directory of this job.
        is_taken = os.path.exists(text) and os.path.realpath(text) == os.path.abspath(text)
        first = names.with_stamps(text, stamps.get(name, ()))
        if first != text and is_taken:
            _name_split(run, first, text)
        elif first != text:
            has_changed, values = True, {key: type(holder.first_value(key))(first)}
            if holder.node.parent is None:
                baseline.scopes.assign(holder.node.path[0], values)
            else:
                kinds.update(holder.node.get(), holder.part, values)
    return has_changed


def _name_split(run: ScriptRun, first: str, new: str) -> None:
    # The first name may be a link to the new one.
    if spelled(first) != spelled(new) and run.outputs.journal.is_changed_after(spelled(first), 0):
        tell_user(
            f"the run's earlier output is in {shown_path(first)}, and its new output in {shown_path(new)}, because "
            "the script was not seen to create that path. To keep one name, create it with os.makedirs first"
        )


def _note_of(run: ScriptRun, loop: tuple[str, int]) -> str:
    return f"times of rank {run.record.rank} at {loop}"


def _with_time(run: ScriptRun, baseline: Baseline) -> Iterator[tuple[str, Contents, Any, str]]:
    now = time.time()
    for holder in baseline.holders():
        for key in holder.first if holder.part != kinds.SEQUENCE and not holder.node.is_data_set else ():
            text = str(value) if type(value := holder.first_value(key)) in (str, PosixPath) else ""
            if 0 < len(text) < LONGEST and type(key) is str and names.has_time(text, run.outputs.started_at, now):
                yield str(names.checksum((holder.node.path, key))), holder, key, text
