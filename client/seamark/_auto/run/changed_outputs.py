"""Checks what has become of a run's outputs since its last job."""

from __future__ import annotations

import os
import re

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.files.outputs import Outputs
from seamark._base.aborts import RunRefused
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user


def refuse_rewritten(outputs: Outputs, since: float, of_command: set[str]) -> None:
    """Names the outputs that something else has rewritten after ``since``, other than those ``of_command``.

    Raises:
        RunRefused: the run would use or overwrite one of them.
    """
    first = outputs.journal.first
    changed = list(outputs.seals.broken((path for path in first if path not in of_command), since))
    if not changed:
        return
    numbered = {path for path, each in first.items() if each.is_new and re.search(r"\d$", path)}
    is_taken = any(first[path].kind == "checkpoint" or not numbered.isdisjoint(ancestors(path)) for path in changed)
    text = f"since this run has stopped, something else has rewritten {some([*map(shown_path, changed)], ', ')}"
    if is_taken and not ACCEPT_DIFFERENCE.read():
        raise RunRefused(
            f"{text}. The run would use or overwrite these files. To resume it, move them away, or add "
            "--accept-difference if that is harmless. To start again, use --from-scratch"
        )
    tell_user(text)


def tell_if_all_absent(journal: Journal) -> None:
    """Tells the user if this machine has none of the files that rank 0 has written after its setup code."""
    written = [path for path, first in journal.first.items() if journal.is_changed_after(path, 0) and first.rank == 0]
    if written and not any(map(os.path.lexists, written)):
        tell_user(
            "the run resumes without the files that its script has written on an earlier machine: "
            f"{some([*map(shown_path, written)], ', ')}. To keep them, write them to persistent storage"
        )
