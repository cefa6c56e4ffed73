"""A script's own checkpoint is hidden only in favour of a state that can be restored."""

import pytest

from support.trials import KILLED, read

TRAINER = """
import os, torch
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Net(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}

last = get_last_checkpoint("out") if os.path.isdir("out") else None
print("sees", last)
arguments = TrainingArguments("out", use_cpu=True, max_steps=12, save_steps=4, report_to="none", disable_tqdm=True)
rows = [{"rows": torch.ones(4)}] * 128
Trainer(Net(4, 1), arguments, train_dataset=rows).train(resume_from_checkpoint=last)
"""


@pytest.mark.timeout(600)
def test_a_trainer_gets_its_own_checkpoint_if_the_state_is_cut_off(trial, tmp_path):
    (script := tmp_path / "train.py").write_text(TRAINER)
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=13), trial(out, script, ends_job=True)] == [KILLED, 0], read(out)
    for file in out.rglob("snapshot_*/rank-0*"):
        file.write_bytes(file.read_bytes()[:100])
    (out / "moments").unlink()
    assert [trial(out, script), trial(out, script)] == [1, 0], read(out)
    assert "can then load its own out/checkpoint-4" in read(out)
    assert "sees out/checkpoint-4" in read(out)
    assert read(out, "moments").count("u") == 8
