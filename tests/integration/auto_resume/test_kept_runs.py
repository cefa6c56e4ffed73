"""Finished runs that stay in a file system, of each kind of loop."""

import os
import shutil
import subprocess
import sys

import pytest
import torch

from seamark._storage.catalog import steps_in, trainings_in
from support.standalone import SEAMARK, standalone

TRANSFORMERS = """
import torch, transformers
class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}
rows = [{"x": torch.ones(2), "labels": torch.ones(1)}] * 16
options = transformers.TrainingArguments("out", max_steps=6, report_to=[], use_cpu=True, save_strategy="no")
(trainer := transformers.Trainer(Net(2, 1), options, train_dataset=rows)).train()
torch.save(trainer.model.state_dict(), "final.pt")
"""
LIGHTNING = """
import lightning, torch
class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def training_step(self, batch):
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)
trainer = lightning.Trainer(max_steps=6, accelerator="cpu", logger=False, enable_checkpointing=False)
trainer.fit(model := Net(), torch.utils.data.DataLoader(torch.ones(16, 2)))
torch.save(model.state_dict(), "final.pt")
"""
FOLDS = """
import os, sys, torch
def train():
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    step = 0
    while True:
        model(torch.ones(1)).backward()
        optimizer.step()
        if (step := step + 1) == 6:
            return model
train()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(9):
    model(torch.ones(1)).backward()
    optimizer.step()
    if step == 7:
        sys.exit()
"""
LOOP = """
import os, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
log = open("steps.csv", "w")
for step in range(9):
    model(torch.ones(1)).backward()
    optimizer.step()
    print(step, file=log, flush=True)
    if step == 0:
        os.system("printf x >> ../begun")
"""


def job(home, text, *options):
    (script := home / "work/train.py").parent.mkdir(exist_ok=True)
    script.write_text(text)
    prefix = ("env", "--chdir", str(script.parent))
    with standalone(home, "--auto-resume", "--keep-finished", *options, script=script, prefix=prefix) as run:
        assert run.finish(200) == 0, run.text()
        return run.text()


def kept_steps(home):
    """Returns the newest checkpoint in each directory. An earlier one may stay for --resume-from."""
    return [list(steps_in(training))[-1] for training in trainings_in(str(home / "work"))]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("text", [TRANSFORMERS, LIGHTNING], ids=["transformers", "lightning"])
def test_a_trainer_begins_a_new_run_beside_the_finished_one(tmp_path, text):
    job(tmp_path, text)
    (first,) = kept_steps(tmp_path)
    subprocess.run([*SEAMARK, "checkpoints", "export", first.directory, tmp_path / "weights.pt"], check=True)
    torch.testing.assert_close(torch.load(tmp_path / "weights.pt"), torch.load(tmp_path / "work/final.pt"))
    assert "nothing is started" in job(tmp_path, text, "--skip-if-finished")
    output = job(tmp_path, text)
    assert "This job begins a new one" in output
    assert "continues from" not in output
    assert [(saved == first, saved.step) for saved in kept_steps(tmp_path)] == [(True, 6), (False, 6)]
    subprocess.run([*SEAMARK, "checkpoints", "delete", min(tmp_path.glob("work/_seamark-*"))], check=True)
    assert [saved.directory for saved in kept_steps(tmp_path)] == [f"{first.directory}.2"]


def test_each_custom_loop_has_a_final_checkpoint_or_the_terminal_says_that_it_has_none(tmp_path):
    assert "the state after the last step was not saved" in job(tmp_path, FOLDS)
    steps = {os.path.basename(saved.directory): saved.step for saved in kept_steps(tmp_path)}
    assert (steps.pop("loop-1") < 6, steps) == (True, {"final-1": 6})


@pytest.mark.long
@pytest.mark.parametrize("option", ["--keep-finished", "--no-keep-finished"])
def test_a_run_ends_only_when_the_rest_of_its_command_has_succeeded(tmp_path, option):
    (work := tmp_path / "work").mkdir()
    (work / "train.py").write_text(LOOP)
    command = {"script": shutil.which("bash"), "prefix": ("env", "--chdir", str(work))}
    command["arguments"] = ("-c", f"{sys.executable} train.py && test -e ../may-end")
    options = ("--auto-resume", option, "--max-restarts", "0", "--")
    with standalone(tmp_path / "first", *options, **command) as run:
        assert run.finish(200) == 1, run.text()
    assert [*work.glob("_seamark-*/loop-1/s*_0*")]
    assert not [*work.glob("_seamark-*/finished.json")]
    (tmp_path / "may-end").touch()
    with standalone(tmp_path / "second", *options, **command) as run:
        assert run.finish(200) == 0, run.text()
    assert (work / "steps.csv").read_text().split() == [*map(str, range(9))]
    assert (tmp_path / "begun").read_text() == "x"
    left = [(each / "finished.json").exists() for each in work.glob("_seamark-*")]
    assert left == ([True] if option == "--keep-finished" else [])


SLOW_FORK_SERVER = """
import atexit, os, time, torch
if __name__ != "__main__":
    atexit.register(time.sleep, 5)
else:
    torch.multiprocessing.set_start_method("forkserver")
    torch.multiprocessing.set_forkserver_preload(["train"])
    rows = list(torch.utils.data.DataLoader(torch.ones(9, 1), num_workers=1))
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step, batch in enumerate(rows):
        model(batch).backward()
        optimizer.step()
        if step == 6 and os.system("mkdir ../killed") == 0:
            os.kill(os.getpid(), 9)
"""


def test_a_resumed_run_is_removed_while_a_helper_of_its_job_still_exits(tmp_path):
    """A fork server that starts before the training might become a rank, and so it locks the run."""
    (work := tmp_path / "work").mkdir()
    (work / "train.py").write_text(SLOW_FORK_SERVER)
    command = {"script": shutil.which("env"), "arguments": (sys.executable, "train.py")}
    with standalone(tmp_path, "--auto-resume", "--", prefix=("env", "--chdir", str(work)), **command) as run:
        assert run.finish(200) == 0, run.text()
        assert "resumed from step" in run.text()
    assert not [*work.glob("_seamark-*")]
