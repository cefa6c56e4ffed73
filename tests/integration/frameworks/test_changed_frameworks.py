"""A framework's next release may have other private names. The training then has the same result."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from support.checkout import PROGRAMS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

NOT_NEEDED = {
    "no_name", "_eval_dataloaders", "_fs", "_hparams", "_hparams_initial", "_last_time_checked", "_last_val_time",
    "_loggers", "_train_start_time", "_last_lr", "_take_model_step", "_iterator",
}  # fmt: skip
"""The first one changes nothing. Seamark leaves the others alone, or needs them only for a log, speed or ``verify``."""


@pytest.mark.parametrize(
    ("framework", "least"),
    [
        pytest.param("transformers", 12, marks=pytest.mark.long),
        pytest.param("lightning", 25, marks=pytest.mark.long),
        ("deepspeed", 6),
    ],
)
def test_without_any_one_name_it_trains_the_same(framework: str, least: int) -> None:
    pytest.importorskip(framework)
    command = [sys.executable, PROGRAMS / "without_private_names.py", framework]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    lines = done.stdout.splitlines()
    plain, *others = (json.loads(line) for line in lines if line.startswith('{"name"'))
    tried = [line.removeprefix("trying ") for line in lines if line.startswith("trying ")]
    assert [found["name"] for found in others] == tried[1:], done.stderr
    assert len(others) > least
    assert [found["name"] for found in others if found["weights"] != plain["weights"]] == []
    notes = {
        found["name"]: [note.partition(",")[0].partition(" to ")[0] for note in found["notes"]] for found in others
    }
    if "_run" in notes:
        # Without a hook around fit(), its updates can't be told from those of another unprotected loop.
        assert "found no training loop around" in notes["_run"].pop()
    if framework != "deepspeed":
        # Either the adapter does without the name, or the trainer's loop is protected like that of any package.
        assert [name for name, told in notes.items() if name != "_run" and "auto-resume is attached" not in told] == []
        return
    alone = ["not protected: this training runs without auto-resume"]
    assert notes == {name: ["auto-resume is attached"] if name in NOT_NEEDED else alone for name in notes}
