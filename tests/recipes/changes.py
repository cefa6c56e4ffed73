"""Makes the user's change to a script, its data or its variables, and says what a job may do about it."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from recipes.choices import IN_A_JOB, Recipe
from recipes.pauses import acting_in_pauses
from recipes.records import terminal
from recipes.runners import STOPPED, set_variables

_GAIN = ("script", r"^GAIN = 1\.0$", "GAIN = 1.5")
EDITS = {
    "code_in_job": _GAIN,
    "config_in_job": ("config.json", r"1\.0", "1.5"),
    "comment": ("script", r"^import probe$", 'import probe\n\n# The user has added these lines.\nVERSION = "2"'),
    "more_epochs": ("script", r"^MORE_EPOCHS = 0$", "MORE_EPOCHS = 1"),
    "fresh_data": ("scales.txt", r"\Z", ""),
    "grown_data": ("scales.txt", r"\Z", "1.00\n" * 10),
    "rate": ("script", r"(lr|rate)=0\.01\b", r"\1=0.003"),
    "seed": ("script", r"(torch\.manual_seed|set_seed|seed_everything)\(0", r"\1(17"),
    "code": _GAIN,
    # One row of many, so that the batch which a resume compares is mostly the same.
    "data": ("scales.txt", r"\A1\.00", "3.00"),
}
"""For each change of a file: the file, a pattern and its replacement."""
VARIABLES = {"INPUT_GAIN": "1.5"}
TRUE_REASONS = {
    "rate": r"\blr\b|\brate\b|learning_rate",
    "seed": r"initial weights",
    "code": r"\btrain(er)?\.py\b",
    "data": r"scales\.txt",
    "variable": r"INPUT_GAIN",
}
"""The changes that make another experiment, and what a job that refuses one has to name."""


def make_change(home: Path, recipe: Recipe) -> Callable[[], None]:
    """Makes the recipe's change in the home of a run, and returns a function that undoes it."""
    if recipe["change"] == "variable":
        set_variables(home, VARIABLES)
        return lambda: set_variables(home, {})
    name, pattern, replacement = EDITS[recipe["change"]]
    script = "train.py" if recipe["place"] == "script" else "site-packages/trainer.py"
    path = home / script if name == "script" else home / "work" / name
    before = path.read_text()
    after, count = re.subn(pattern, replacement, before, flags=re.MULTILINE)
    assert count, f"{path} has no {pattern}"
    _replace(path, after)
    return lambda: _replace(path, before)


def _replace(path: Path, text: str) -> None:
    """Writes a new file, as an editor or a download does."""
    path.unlink()
    path.write_text(text)


class ChangingUser:
    """Runs the jobs of a trial, and makes the recipe's change during the first or before the second.

    If a job refuses the change, the user undoes it and starts the job again. The result then shows whether the
    refusal has kept the state.

    Attributes:
        refusal: the output of the job that has refused the change, if any.
    """

    def __init__(self, run_job: Callable[[str], int], home: Path, recipe: Recipe) -> None:
        self._run_job = run_job
        self._home = home
        self._recipe = recipe
        self._jobs = 0
        self._undo: Callable[[], None] | None = None
        self.refusal = ""

    @property
    def has_kept_change(self) -> bool:
        return self._undo is not None

    def run_next(self, checkpoint_dir: str) -> int:
        self._jobs += 1
        if self._recipe["change"] in IN_A_JOB:
            with acting_in_pauses(self._home / "records", self._change):
                code = self._run_job(checkpoint_dir)
            self._take_back()
            return code
        if self._jobs == 2 and self._recipe["change"] != "no":
            self._change()
        earlier = terminal(self._home)
        code = self._run_job(checkpoint_dir)
        if code == STOPPED and self.has_kept_change:
            self.refusal = terminal(self._home).removeprefix(earlier)
            self._take_back()
            return self._run_job(checkpoint_dir)
        return code

    def _change(self) -> None:
        self._undo = self._undo or make_change(self._home, self._recipe)

    def _take_back(self) -> None:
        if self._undo:
            self._undo()
        self._undo = None
