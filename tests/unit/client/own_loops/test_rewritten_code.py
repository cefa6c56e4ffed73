"""Code whose loops ``--auto-resume`` has rewritten does what it does under plain Python."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.trials import KILLED, SCRIPT, SCRIPTS, notes, read


@pytest.mark.parametrize(("place", "resumes"), [("step 2", False), ("before", True), ("step 2", True), ("after", True)])
def test_frames_exceptions_and_lifetimes_are_those_of_python(trial, tmp_path: Path, place: str, resumes: bool) -> None:
    assert trial(tmp_path, SCRIPTS / "meanings.py", place, resumes=resumes) == 0, read(tmp_path)
    assert ("auto-resume is attached" in read(tmp_path), notes(tmp_path)) == (resumes, [])


HEADERS = {
    "eval": "eval('rows')",
    "the caller's frame": "from_caller('rows')",
    "a private attribute": "self.__rows",
    "a generator that reads a changing variable": "(row * scale for row in rows)",
    "a lambda that reads a changing variable": "map(lambda row: row * scale, DataLoader(rows, None, shuffle=True))",
}
TRAINER = """\
import sys
from torch.utils.data import DataLoader
rows = None
def from_caller(name):
    return sys._getframe(1).f_locals[name]
class Trainer:
    def fit(self, rows):
        self.__rows, scale, steps = rows, 1.0, 0
        for epoch in range(3):
            for batch in {header}:
                update(optimizer, model(batch).square().mean())
                steps += 1
                scale = 2.0 if steps % 6 > 3 else 1.0
        return rows
Trainer().fit(torch.randn(6, 4, 4))
finish(model)
"""


@pytest.mark.parametrize("header", HEADERS)
def test_the_header_of_a_resumed_loop_sees_the_variables_of_its_function(trial, tmp_path, script, header) -> None:
    script.write_text(SCRIPT.partition("total")[0] + TRAINER.format(header=HEADERS[header]))
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    assert [trial(out := tmp_path / "out", script, kill_at=15), trial(out, script)] == [KILLED, 0], read(out)
    assert (read(out, "result"), notes(out)) == (read(plain, "result"), [])
