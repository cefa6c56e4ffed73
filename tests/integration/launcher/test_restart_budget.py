"""A job that saves between its failures is not ended for their number, whatever it saves with."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

SCRIPT = """
import os
from pathlib import Path
import torch

path = Path(os.environ["SEAMARK_CHECKPOINT_DIR"], "latest")
path.parent.mkdir(exist_ok=True)
step = torch.load(path)["step"] if path.exists() else 0
if step < 3:
    torch.save({"step": step + 1}, path)
    os.kill(os.getpid(), 9)
os.kill(os.getpid(), 9)
"""


@pytest.mark.integration
def test_torch_save_gives_restarts_back_and_what_was_there_before_does_not(tmp_path: Path) -> None:
    script, checkpoints = tmp_path / "script.py", tmp_path / "checkpoints"
    script.write_text(SCRIPT)
    options = (*TORCH, "--restart-policy", "any-failed", "--max-restarts", "1", "--checkpoint-dir", str(checkpoints))
    with standalone(tmp_path, *options, script=script) as run:
        assert run.finish() == 1, run.text() + run.logs()
        assert " s, 3 restarts" in run.text()
        assert "the 1 restart of --max-restarts is used up (" in run.text()
