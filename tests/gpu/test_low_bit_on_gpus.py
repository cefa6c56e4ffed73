"""A custom loop with an 8-bit or a paged optimizer has the bits of torchrun on GPUs."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(900)]


@pytest.mark.parametrize("kind", ["adamw8bit", "paged"])
def test_a_kill_and_a_sigterm_change_no_step(home: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if kind == "adamw8bit":
        pytest.importorskip("torchao")
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    command = [PROGRAMS / "own_loops" / "low_bit_on_gpus.py", kind]
    faults = "backward:6,term:11"
    terminal = train_with_faults(home, faults, command, code=143)
    assert terminal.count("auto-resume is attached to the loop") == terminal.count("note:") == 1, terminal
    terminal += train_with_faults(home, faults, command)
    after_kill, after_sigterm = check_same_training(home / "out", train_plainly(home / "plain", command))
    assert (after_kill < 6, after_sigterm) == (True, 0), terminal
    assert ("warning:" in terminal, "Not restored" in terminal) == (False, False), terminal
