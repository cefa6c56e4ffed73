"""What a rank of ``seamark verify`` records, and when it asks for the end of its run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from seamark._verifying.records import Kill, ProbePlan, RunFiles, Step, Stop
from support.standalone import wait_for

BEGINS_AGAIN = """
import torch
model = torch.nn.BatchNorm1d(1)
model.register_buffer("cache", torch.ones(1), persistent=False)
optimizer = torch.optim.SGD([{"params": []}, {"params": [model.bias]}])
optimizer.load_state_dict(optimizer.state_dict())
optimizer.step()  # Without a gradient, this is no step of the training.
model.bias.sum().backward()
optimizer.step()
"""


def start_after_a_kill(home: Path, script: str) -> subprocess.Popen[bytes]:
    (home / "calm").mkdir()
    RunFiles(home / "calm").add(0, Step(0, 0, {}, {}))
    RunFiles(home).put(
        "plan", ProbePlan(9, False, str(home), str(home), [], [], [Kill((0,), 5, "update")], f"{home}/calm")
    )
    RunFiles(home).put("killed-5-0", True)
    (home / "script.py").write_text(script)
    environ = os.environ | {"RANK": "0", "WORLD_SIZE": "1", "TMPDIR": str(home), "TORCHINDUCTOR_CACHE_DIR": str(home)}
    return subprocess.Popen([sys.executable, "-m", "seamark._verifying", home, home / "script.py"], env=environ)


@pytest.mark.parametrize(("error", "code"), [("SystemExit(0)", 0), ("SystemExit(3)", 3), ("KeyError", 1)])
def test_a_rank_has_the_exit_code_of_its_script(tmp_path: Path, error: str, code: int) -> None:
    assert start_after_a_kill(tmp_path, f"raise {error}").wait() == code


def test_a_script_that_begins_again_is_stopped_after_its_first_real_step(tmp_path: Path) -> None:
    files, rank = RunFiles(tmp_path), start_after_a_kill(tmp_path, BEGINS_AGAIN)
    try:
        wait_for("the stop", lambda: files.get("stop", Stop) or rank.poll() is not None, 120.0)
    finally:
        rank.terminate()
        rank.wait()
    files.stop(Stop("end"))
    assert files.trace().stop == Stop("again"), "the first reason counts"
    (step,) = files.steps(0)
    assert step.before["parameter BatchNorm1d.bias"] != step.after["parameter BatchNorm1d.bias"]
    assert "learning rate of SGD's group 1" in step.before
    assert {name.split(".")[1] for name in step.after} == {"bias", "running_mean", "running_var", "num_batches_tracked"}
