"""The exception that torch's ``record`` writes is named only if it ends the rank."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = pytest.mark.inprocess

SCRIPT = """
import os
import seamark
from torch.distributed.elastic.multiprocessing.errors import record

@seamark.Wrapper()
@record
def train(call: seamark.CallWrapper):
    if call.iteration == 0:
        raise ValueError("an earlier mistake")
    os._exit(3)

train()
"""


def test_an_exception_of_an_earlier_iteration_is_not_the_cause(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path / "job", *TORCH, "--max-restarts", "0", script=script) as run:
        run.finish()
        assert "exited with code 3" in run.text()
        assert "exited with code 3: " not in run.text()
