"""TRL's own script and its trainers train through failures. This runs only where TRL is installed."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.standalone import descendants_of, wait_for
from support.unchanged_scripts import UNCHANGED, check_same_training, train_plainly, train_with_faults

pytestmark = [
    pytest.mark.inprocess,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs TRL"),
]
needs_peft = pytest.mark.skipif(not importlib.util.find_spec("peft"), reason="needs PEFT")
STOPPED = 143


def losses(directory: Path) -> list[dict]:
    (state,) = directory.glob("finetuned/checkpoint-*/trainer_state.json")
    return json.loads(state.read_text())["log_history"]


@needs_peft
def test_two_kills_change_neither_the_weights_nor_the_curve_of_the_loss(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    lines = (ROOT / "LICENSE").read_text().splitlines()
    (data / "train.txt").write_text("\n".join(line for line in lines if line.strip()))
    command = ["-m", "trl.scripts.sft", "--config", ROOT / "examples/finetune_trl.yaml", "--dataset_name", data]
    command += ["--output_dir", "finetuned", "--use_cpu", "--max_steps", "12"]
    plain = train_plainly(tmp_path / "plain", command, timeout=400.0)
    terminal = train_with_faults(tmp_path, "backward:3,update:9", command, timeout=400.0)
    check_same_training(tmp_path / "out", plain)
    assert losses(tmp_path / "out") == losses(plain)
    assert len(losses(plain)) == 6
    assert "attached to SFTTrainer" in terminal
    assert (terminal.count("note:"), terminal.count("Not restored")) == (1, 0), terminal


@pytest.mark.parametrize("method", ["grpo", "dpo"])
def test_exact_resumes_after_a_kill_and_after_sigterm_raise_no_alarm(tmp_path: Path, method: str) -> None:
    command, faults = [UNCHANGED / "with_trl.py", method, "24"], "backward:14,term:18"
    plain = train_plainly(tmp_path / "plain", command)
    killed = train_with_faults(tmp_path, faults, command, code=STOPPED)
    continued = train_with_faults(tmp_path, faults, command)
    check_same_training(tmp_path / "out", plain)
    assert re.search(r"checked \d+ repeated steps: identical", killed), killed
    assert "identical" in continued, continued
    assert not re.search("warning:|Not restored|differ|not tested", killed + continued), killed + continued
    assert (killed.count("note:"), continued.count("note:")) == (1, 2), killed + continued


@needs_peft
def test_the_example_writes_its_adapter(tmp_path: Path) -> None:
    places = {"XDG_STATE_HOME": str(tmp_path / "state"), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = [ROOT / "examples/finetune_trl.sh", ROOT / "LICENSE", "--max_steps", "2"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | places, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (tmp_path / "finetuned/adapter_model.safetensors").exists()
    wait_for("the processes of the run to end", lambda: not descendants_of(str(tmp_path)), 20.0)
