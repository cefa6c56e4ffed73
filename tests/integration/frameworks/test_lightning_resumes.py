"""A Lightning training that continues after a fault sees the batches of one without a fault, at each step."""

from __future__ import annotations

import logging
import os
import signal
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, Dataset

import seamark
from seamark._worker.stops import preemption
from seamark.integrations.lightning import fit

pytestmark = pytest.mark.inprocess

SAMPLES, EPOCHS = 8, 3
STEPS = SAMPLES // 2 * EPOCHS
QUIET = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")


class Augmented(Dataset[torch.Tensor]):
    """Samples with a random part."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> torch.Tensor:
        return index + torch.rand(1) / 2


@dataclass
class Training:
    """One training, which is started again after each fault."""

    home: Path
    faults: dict[int, str] = field(default_factory=dict)
    """By step: ``raise`` an error before it, or send SIGTERM (``term``) during it."""
    every: int = 3
    workers: int = 0
    given: str | None = None
    options: dict[str, Any] = field(default_factory=dict)
    batches: dict[int, list[float]] = field(default_factory=dict)
    """By step, the last batch that was trained on. After the last step, the parameters."""
    epochs: list[int] = field(default_factory=list)
    validated: set[int] = field(default_factory=set)
    """The steps after which a validation was complete."""

    def run(self) -> dict[int, list[float]]:
        while True:
            # As in a new process.
            preemption._sigterm_received = False
            try:
                self.start()
                return self.batches
            except (InterruptedError, SystemExit):
                pass

    @property
    def start(self) -> Any:
        @seamark.unwrapped
        def main(call: seamark.CallWrapper) -> None:
            call._number = 0  # as in a new process
            quiet = dict.fromkeys(QUIET, False)
            trainer = Trainer(
                accelerator="cpu", devices=1, default_root_dir=self.home, max_epochs=EPOCHS, **quiet | self.options
            )
            # Unless it is forked, each of the many workers imports Lightning again.
            workers = {"num_workers": self.workers, "multiprocessing_context": "fork"} if self.workers else {}
            loader = DataLoader(Augmented(), batch_size=2, shuffle=True, **workers)
            model = Model(self)
            first = {"ckpt_path": self.given, "weights_only": False} if self.given else {}
            fit(trainer, call, model, loader, DataLoader(Augmented()), every=self.every, **first)
            self.batches[STEPS] = [one.item() for one in model.parameters()]

        return main


class Model(LightningModule):
    def __init__(self, training: Training) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.save_hyperparameters({"home": training.home})  # no plain data
        self.training_of_test = training
        self.layer = torch.nn.Linear(1, 1)

    def on_train_epoch_start(self) -> None:
        self.training_of_test.epochs.append(self.current_epoch)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        fault = self.training_of_test.faults.pop(self.global_step, "")
        if fault == "raise":
            raise InterruptedError
        if fault == "term":
            os.kill(os.getpid(), signal.SIGTERM)
        self.training_of_test.batches[self.global_step] = batch.flatten().tolist()
        return self.layer(batch).square().mean()

    def validation_step(self, batch: torch.Tensor) -> None:
        pass

    def on_validation_epoch_end(self) -> None:
        if not self.trainer.sanity_checking:
            self.training_of_test.validated.add(self.global_step)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


@pytest.fixture(autouse=True)
def quiet() -> None:
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> dict[int, list[float]]:
    training = Training(tmp_path_factory.mktemp("calm"))
    assert sorted(training.run()) == list(range(STEPS + 1))
    assert training.validated == {4, 8, 12}
    return training.batches


@pytest.mark.parametrize("every", [1, 3, 4])
def test_faults_change_no_batch_and_no_validation(tmp_path: Path, calm: dict[int, list[float]], every: int) -> None:
    training = Training(tmp_path, dict.fromkeys(range(1, STEPS), "raise"), every)
    assert training.run() == calm
    assert training.validated == {4, 8, 12}
    assert len(list((tmp_path / "seamark-checkpoints").glob("*.ckpt"))) == 2


@pytest.mark.parametrize("reload", [0, 1])
def test_a_host_that_goes_away_changes_no_batch(tmp_path: Path, calm: dict[int, list[float]], reload: int) -> None:
    options = {"reload_dataloaders_every_n_epochs": reload}
    training = Training(tmp_path, dict.fromkeys(range(STEPS), "term"), every=100, options=options)
    assert training.run() == calm
    assert training.epochs == list(range(EPOCHS))


def test_faults_change_no_batch_of_loader_workers(tmp_path: Path) -> None:
    calm = Training(tmp_path / "calm", workers=1).run()
    assert Training(tmp_path, {5: "raise", 8: "term", 10: "raise"}, workers=1).run() == calm


def test_a_validation_within_an_epoch_is_not_left_out(tmp_path: Path) -> None:
    calm = Training(tmp_path / "calm", options={"val_check_interval": 2})
    training = Training(tmp_path, dict.fromkeys(range(1, STEPS), "raise"), 2, options={"val_check_interval": 2})
    assert training.run() == calm.run()
    assert training.validated == calm.validated == {2, 4, 6, 8, 10, 12}
    training = Training(tmp_path / "term", dict.fromkeys(range(STEPS), "term"), 100, options={"val_check_interval": 2})
    assert training.run() == calm.batches


def test_a_checkpoint_that_would_not_be_used_is_refused(tmp_path: Path) -> None:
    Training(tmp_path).run()
    for given in ("last", None):
        Training(tmp_path, given=given).run()
    with pytest.raises(ValueError, match="ckpt_path='other.ckpt' would not be used"):
        Training(tmp_path, given="other.ckpt").run()


def test_a_script_may_find_a_checkpoint_after_a_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its training continues from its own one, as in ``ckpt_path="last.ckpt" if exists else None``."""
    calm = Training(tmp_path).run()
    monkeypatch.setenv("SEAMARK_GENERATION", "1")
    assert Training(tmp_path, given="last.ckpt").run()[STEPS] == calm[STEPS]


@pytest.mark.parametrize(
    ("when", "options", "begins"),
    [
        ({"every_n_epochs": 1}, {}, [4, 8, 12]),
        ({"save_on_train_epoch_end": True}, {}, [4, 8, 12]),
        ({"every_n_train_steps": 3}, {}, [3, 6, 9, 12]),
        ({"every_n_train_steps": 4}, {}, [4, 8, 12]),
        ({"save_on_train_epoch_end": False}, {"val_check_interval": 2}, [2, 4, 6, 8, 10, 12]),
    ],
)
def test_a_training_may_begin_with_any_checkpoint_of_lightning(
    tmp_path: Path, when: dict[str, Any], options: dict[str, Any], begins: list[int]
) -> None:
    """One of an earlier training, whose own checkpoints are elsewhere."""
    saves = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, **when)
    first = Training(tmp_path / "first", options=options | {"callbacks": [saves], "enable_checkpointing": True}).run()
    assert sorted(int(path.stem.removeprefix("step=")) for path in tmp_path.glob("*.ckpt")) == begins
    for step in begins:
        later = Training(tmp_path / str(step), given=str(tmp_path / f"step={step}.ckpt"), options=options)
        assert later.run() == {one: batch for one, batch in first.items() if one >= step}, step
