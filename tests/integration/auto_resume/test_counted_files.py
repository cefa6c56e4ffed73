"""The repeated steps of a trainer don't see what its callbacks have written in later steps. One rank, no daemons."""

import os
import shutil

import pytest

from support.trials import KILLED, read

ADD = """
import os, torch
from pathlib import Path

def add(step):
    Path(f"texts/{len(os.listdir('texts'))}.txt").write_text(f"{step}")
    Path(f"tables/{len(os.listdir('tables'))}.csv").write_bytes(b"%d" % step)
    torch.save(step, f"tensors/{len(os.listdir('tensors'))}.pt")
    os.mkdir(folder := f"folders/{len(os.listdir('folders'))}")
    Path(folder, f"step-{step}.bin").write_bytes(b"%d" % step)

for name in ("texts", "tables", "tensors", "folders"):
    os.makedirs(name, exist_ok=True)
"""
TRANSFORMERS = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}

class Sampling(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        add(state.global_step)

for out in ("first", "second"):
    arguments = TrainingArguments(
        out, use_cpu=True, max_steps=6, save_steps=2, save_total_limit=2, report_to="none", disable_tqdm=True
    )
    Trainer(Net(4, 1), arguments, train_dataset=[{"rows": torch.ones(4)}] * 128, callbacks=[Sampling()]).train()
"""
LIGHTNING = """
import lightning
from lightning.pytorch.loggers import CSVLogger

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_):
        add(self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

for out in ("first", "second"):
    trainer = lightning.Trainer(
        max_epochs=3, default_root_dir=out, logger=CSVLogger(out), accelerator="cpu", enable_progress_bar=False
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(8, 4), batch_size=4))
"""


def outputs_in(home):
    paths = (path.relative_to(home) for path in home.rglob("*"))
    return sorted(os.fspath(path) for path in paths if not any("seamark" in part for part in path.parts))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("trainer", "has_last_state"),
    [(TRANSFORMERS, True), (LIGHTNING, True), (LIGHTNING, False)],
    ids=["transformers", "lightning", "lightning without its last state"],
)
def test_two_trainers_number_their_samples_as_in_one_pass(trial, tmp_path, trainer, has_last_state):
    (script := tmp_path / "train.py").write_text(ADD + trainer)
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    out = tmp_path / "run"
    named = {"variables": {"SEAMARK_CHECKPOINT_DIR": str(tmp_path / "states")}}

    def lose_job(moment):
        assert trial(out, script, kill_at=moment, **named) == KILLED, read(out)
        assert trial(out, script, ends_job=True, **named) == 0, read(out)

    lose_job(5)
    (state,) = tmp_path.glob("states/_seamark-*/trainer-1")
    early = shutil.copytree(state, tmp_path / "early")
    lose_job(17)
    # The first trainer's last steps have not reached the disk.
    shutil.rmtree(state)
    early.rename(state)
    if not has_last_state:
        shutil.rmtree(state.with_name("trainer-2"))
    assert trial(out, script, **named) == 0, read(out)
    assert outputs_in(out) == outputs_in(plain), read(out)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("trainer", [TRANSFORMERS, LIGHTNING], ids=["transformers", "lightning"])
def test_a_replay_of_two_trainers_numbers_their_samples_as_in_one_pass(trial, tmp_path, trainer):
    add = ADD.replace("step):", "step):\n    print(step, file=log)")
    (script := tmp_path / "train.py").write_text(f"import gzip\nlog = gzip.open('a.gz', 'wt')\n{add}{trainer}")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=19), trial(out, script)] == [KILLED, 0], read(out)
    assert "falls back to a replay" in read(out)
    assert outputs_in(out) == outputs_in(plain), read(out)
