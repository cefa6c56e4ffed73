"""W&B's real client, and a stand-in for its server. ``scripts/test-frameworks.sh loggers`` installs the client."""

import shutil

import pytest

from support.trials import KILLED, SCRIPTS, read
from support.wandb_server import StoredRun, wandb_server

pytestmark = pytest.mark.timeout(400)

SCRIPT = """\
import os, signal, torch, wandb
from parts import build, update

def may_fail(place):
    if os.environ.get("NODE_FAILS") == place:
        raise RuntimeError("a peer is gone")

run = wandb.init(project="p")
run.define_metric("valid/*", step_metric="epoch", summary="min,max,mean")
run.define_metric("scores.best", summary="max")
run.define_metric("tested", summary="none")
run.summary["best_step"] = -1
run.log({"size": 8})
model, optimizer = build()
for epoch in range(3):
    run.log({"epoch": epoch})
    for step in range(4):
        count = 4 * epoch + step
        loss = update(optimizer, model(torch.randn(4, 4)).square().mean())
        run.log({"loss": loss, "scores": {"best": -count}}, step=run.step)
        may_fail(f"in row {count}")
        run.log({"scores": {"other": count}, "valid/error": 1 + abs(count - 2) / 4})
        if count == 1:
            run.summary["best_step"] = count
    run.log({"tested": epoch}, commit=False)
"""


def variables_of(server, home):
    return server.variables | {"HOME": str(home), "TMPDIR": str(home)}


@pytest.fixture(scope="module")
def undisturbed(trial, tmp_path_factory):
    pytest.importorskip("wandb")
    home = tmp_path_factory.mktemp("plain")
    shutil.copy(SCRIPTS / "parts.py", home)
    (home / "train.py").write_text(SCRIPT)
    with wandb_server() as server:
        assert trial(home, home / "train.py", resumes=False, variables=variables_of(server, home)) == 0
    (run,) = server.runs.values()
    rows, summary = run.shown()
    assert len(rows) == 17
    assert summary["valid/error"]["min"] == 1
    return rows, summary


@pytest.fixture
def server():
    with wandb_server() as server:
        yield server


@pytest.fixture
def attempt(trial, tmp_path, script, server):
    """Runs the script once, and returns its exit code."""
    script.write_text(SCRIPT)

    def run(fails="", home=tmp_path / "out", **order):
        variables = variables_of(server, tmp_path) | {"NODE_FAILS": fails}
        return trial(home, script, variables=variables, **order)

    return run


def test_the_server_gets_the_rows_that_killed_ranks_had_not_uploaded(undisturbed, attempt, server, tmp_path):
    server.most_rows = 3
    assert [attempt(kill_at=9), attempt(kill_at=13)] == [KILLED, KILLED]
    server.most_rows = None
    assert attempt() == 0, read(tmp_path / "out")
    assert [run.shown() for run in server.runs.values()] == [undisturbed]


def test_an_exception_leaves_the_open_row_to_the_resume(undisturbed, attempt, server, tmp_path):
    assert [attempt("in row 6"), attempt()] == [1, 0], read(tmp_path / "out")
    assert [run.shown() for run in server.runs.values()] == [undisturbed]
    assert "monotonic" not in read(tmp_path / "out")


def test_a_second_failure_in_the_same_row_shows_its_values(undisturbed, attempt, server):
    assert [attempt("in row 6"), attempt("in row 6")] == [1, 1]
    (run,) = server.runs.values()
    rows, _ = run.shown()
    assert rows[-1]["scores"] == {"best": -6}


def test_a_new_host_needs_none_of_wandbs_files(undisturbed, attempt, server, tmp_path):
    server.most_rows = 0
    assert [attempt(kill_at=19), attempt(ends_job=True)] == [KILLED, 0]
    server.most_rows = None
    shutil.rmtree(tmp_path / "out/wandb")
    home = (tmp_path / "out").rename(tmp_path / "moved")
    assert attempt(home=home) == 0, read(home)
    assert [run.shown() for run in server.runs.values()] == [undisturbed]


LATE_ANSWERS = """\
import wandb

def late_step(run, step=wandb.Run.step, missed=iter(range(%d))):
    if next(missed, None) is not None:
        raise TimeoutError("no answer")
    return step.__get__(run)

wandb.Run.step = property(late_step)
"""


@pytest.mark.parametrize(("missed", "is_followed"), [(2, True), (3, False)])
def test_a_slow_wandb_is_asked_again_and_then_named(
    undisturbed, attempt, script, server, tmp_path, missed, is_followed
):
    script.write_text(LATE_ANSWERS % missed + SCRIPT)
    server.most_rows = 3
    assert attempt(kill_at=13) == KILLED
    server.most_rows = None
    assert attempt() == 0, read(tmp_path / "out")
    assert ([run.shown() for run in server.runs.values()] == [undisturbed]) == is_followed
    assert ("can't follow the points of W&B's run" in read(tmp_path / "out")) != is_followed


TRAINERS = {
    "transformers": """\
import torch, transformers

class Model(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}

torch.manual_seed(0)
rows = [{"rows": row} for row in torch.randn(16, 4)]
arguments = transformers.TrainingArguments(
    "trained", use_cpu=True, per_device_train_batch_size=4, logging_steps=1, eval_strategy="epoch",
    label_names=["rows"], prediction_loss_only=True, disable_tqdm=True, report_to="wandb",
)
transformers.Trainer(Model(4, 1), arguments, train_dataset=rows, eval_dataset=rows[:4]).train()
""",
    "lightning": """\
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, rows):
        loss = self.layer(rows).square().mean()
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, rows):
        self.log("valid", self.layer(rows).square().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(16, 4), 4)
logger = lightning.pytorch.loggers.WandbLogger(project="p")
trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, logger=logger, log_every_n_steps=1)
trainer.fit(Model(), loader, loader)
""",
}


def without_times(values):
    return {key: value for key, value in values.items() if not key.endswith(("runtime", "per_second"))}


@pytest.mark.parametrize("trainer", TRAINERS)
def test_the_server_gets_the_rows_of_an_undisturbed_trainer(attempt, script, server, tmp_path, trainer):
    pytest.importorskip("wandb")
    script.write_text(TRAINERS[trainer])
    assert attempt(home=tmp_path / "plain", resumes=False) == 0, read(tmp_path / "plain")
    server.most_rows = 3
    moments = read(tmp_path / "plain", "moments")
    seventh_backward = [index for index, kind in enumerate(moments, 1) if kind == "b"][6]
    assert attempt(kill_at=seventh_backward) == KILLED, read(tmp_path / "out")
    server.most_rows = None
    assert attempt() == 0, read(tmp_path / "out")
    assert "resumed from step" in read(tmp_path / "out")
    plain, resumed = (
        [*map(without_times, [*rows, summary])] for rows, summary in map(StoredRun.shown, server.runs.values())
    )
    assert len(plain) > 12
    assert resumed == plain
