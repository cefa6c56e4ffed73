"""A run of ``fit`` that continues after a fault sees the batches of ``trainer.fit``, at each step."""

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
from torchdata.stateful_dataloader import StatefulDataLoader

import seamark
from seamark._worker.stops import preemption
from seamark.integrations.lightning import SeamarkCallback, fit
from support.one_rank import Unsaved, end_job
from support.standalone import wait_for
from support.wrapped_trainers import next_job, without_snapshots
from support.wrapped_trainers import survive_sigterm as survive_sigterm

pytestmark = pytest.mark.inprocess

SAMPLES = 8
STEPS = 12
QUIET = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)


class Augmented(Dataset[torch.Tensor]):
    """Samples with a random part."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> torch.Tensor:
        return index + torch.rand(1) / 2


def shuffled() -> DataLoader[Any]:
    return DataLoader(Augmented(), batch_size=2, shuffle=True)


def in_order(kind: Any = DataLoader) -> DataLoader[Any]:
    return kind(torch.arange(float(SAMPLES)).unsqueeze(1), batch_size=2)


@dataclass
class Training:
    """One training, which is started again after each fault."""

    home: Path
    faults: dict[int, str] = field(default_factory=dict)
    """By step: ``raise`` an error before it, or send SIGTERM (``term``) during it."""
    entry: str = "fit"
    """What protects it: ``fit``, the ``callback`` or ``nothing``."""
    has_snapshots: bool = True
    every: int = 3
    epochs: int = 3
    loader: Any = shuffled
    given: str | None = None
    options: dict[str, Any] = field(default_factory=dict)
    batches: list[tuple[int, list[float]]] = field(default_factory=list)
    """The step and the batch of each update. At the end, the number of steps and the parameters."""

    def run(self) -> dict[int, list[float]]:
        while True:
            # As in a new process.
            preemption._sigterm_received = False
            try:
                seamark.unwrapped(self.start)()
                return dict(self.batches)
            except (InterruptedError, SystemExit):
                pass

    def start(self, call: seamark.CallWrapper) -> None:
        call._number = 0  # as in a new process
        options = QUIET | self.options
        if not self.has_snapshots:
            options["callbacks"] = [without_snapshots()]
        if self.entry == "callback":
            options["callbacks"] = [SeamarkCallback(call, self.home, every=self.every, seed=None, continues=False)]
        trainer = Trainer(accelerator="cpu", devices=1, default_root_dir=self.home, max_epochs=self.epochs, **options)
        model = Model(self)
        first = {"ckpt_path": self.given, "weights_only": False} if self.given else {}
        if self.entry == "fit":
            fit(trainer, call, model, self.loader(), DataLoader(Augmented()), every=self.every, **first)
        else:
            trainer.fit(model, self.loader(), DataLoader(Augmented()), **first)
        self.batches.append((trainer.global_step, [one.item() for one in model.parameters()]))

    @property
    def steps(self) -> list[int]:
        return [step for step, _ in self.batches[:-1]]


class Model(LightningModule):
    def __init__(self, training: Training) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.save_hyperparameters({"home": training.home})  # no plain data
        self.faults = Unsaved(training.faults)
        self.batches = Unsaved(training.batches)
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        fault = self.faults.pop(self.global_step, "")
        if fault == "raise when saved":
            wait_for("a checkpoint", lambda: any(self.hparams.home.rglob("step_*.done")))
            raise InterruptedError
        if fault == "raise":
            raise InterruptedError
        if fault == "term":
            os.kill(os.getpid(), signal.SIGTERM)
        self.batches.append((self.global_step, batch.flatten().tolist()))
        return self.layer(batch).square().mean()

    def validation_step(self, batch: torch.Tensor) -> None:
        pass

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


@pytest.fixture(autouse=True)
def quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    # The tests count repeated steps, and these are so short that the default would leave snapshots out.
    monkeypatch.setenv("SEAMARK_MAX_OVERHEAD", "none")
    monkeypatch.setenv("SEAMARK_PROBE_AT_SIGTERM", "0")


@pytest.mark.parametrize(("entry", "kind"), [("fit", "raise"), ("fit", "term"), ("callback", "raise")])
def test_faults_change_no_batch(tmp_path: Path, memory: Any, entry: str, kind: str) -> None:
    training = Training(tmp_path, dict.fromkeys((1, 4, 7, 10), kind), entry)
    assert training.run() == Training(tmp_path / "plain", entry="nothing").run()
    assert training.steps == list(range(STEPS))


def test_without_snapshots_in_memory_a_fault_repeats_the_steps_since_the_last_checkpoint(tmp_path: Path) -> None:
    training = Training(tmp_path, {11: "raise when saved"})
    assert training.run() == Training(tmp_path / "plain", entry="nothing").run()
    assert training.steps.count(2) == 1


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_a_trainer_that_cannot_have_snapshots_continues_from_lightnings_checkpoints(tmp_path: Path, kind: Any) -> None:
    training = Training(tmp_path, {4: "raise", 10: "raise"}, loader=lambda: in_order(kind), has_snapshots=False)
    assert training.run() == Training(tmp_path / "plain", entry="nothing", loader=in_order).run()
    assert training.steps == [0, 1, 2, 3, 3, 4, 5, 6, 7, 8, 9, 9, 10, 11]
    assert len(list((tmp_path / "seamark-checkpoints").glob("*.ckpt"))) == 2


def test_without_snapshots_a_fault_changes_neither_the_shuffled_batches_nor_the_weights(tmp_path: Path) -> None:
    disturbed = Training(tmp_path, {4: "raise", 10: "raise"}, has_snapshots=False).run()
    assert disturbed == Training(tmp_path / "calm", has_snapshots=False).run()


def test_a_fault_after_the_resume_from_a_checkpoint_changes_no_batch(tmp_path: Path, memory: Any) -> None:
    first = Training(tmp_path, {6: "raise"}, every=5, loader=in_order, has_snapshots=False)
    with pytest.raises(InterruptedError):
        seamark.unwrapped(first.start)()
    end_job()
    second = Training(tmp_path, {7: "raise"}, loader=in_order)
    assert dict(first.batches) | second.run() == Training(tmp_path / "plain", entry="nothing", loader=in_order).run()
    assert second.steps == list(range(5, STEPS))


@pytest.mark.parametrize("has_succeeded", [True, False])
def test_a_later_job_extends_a_finished_run(tmp_path: Path, memory: Any, has_succeeded: bool) -> None:
    def job(epochs: int) -> Training:
        training = Training(tmp_path, epochs=epochs, loader=in_order)
        training.run()
        end_job()
        if has_succeeded:
            next_job(tmp_path)
        return training

    first = job(2)
    assert job(2).batches == first.batches[-1:]
    longer = job(3)
    assert longer.steps == [8, 9, 10, 11]
    plain = Training(tmp_path / "plain", entry="nothing", loader=in_order).run()
    assert dict(first.batches) | dict(longer.batches) == plain


def test_a_trial_of_a_few_steps_is_not_continued(tmp_path: Path) -> None:
    Training(tmp_path, options={"fast_dev_run": True}).run()
    next_job(tmp_path)
    assert Training(tmp_path).run() == Training(tmp_path / "plain", entry="nothing").run()


def test_a_checkpoint_that_would_not_be_used_is_refused(tmp_path: Path) -> None:
    for given in (None, "last"):
        Training(tmp_path, given=given).run()
        next_job(tmp_path)
    with pytest.raises(ValueError, match="ckpt_path='other.ckpt' would not be used"):
        Training(tmp_path, given="other.ckpt").run()


def test_a_script_may_find_a_checkpoint_after_a_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its training continues from its own one, as in ``ckpt_path="last.ckpt" if exists else None``."""
    calm = Training(tmp_path).run()
    monkeypatch.setenv("SEAMARK_GENERATION", "1")
    assert Training(tmp_path, given="last.ckpt").run()[STEPS] == calm[STEPS]


@pytest.mark.parametrize("step", [4, 6])
def test_a_training_may_begin_with_a_checkpoint_of_another(tmp_path: Path, memory: Any, step: int) -> None:
    saves = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=2)
    Training(tmp_path / "first", entry="nothing", options={"callbacks": [saves], "enable_checkpointing": True}).run()
    given = str(tmp_path / f"step={step}.ckpt")
    plain = Training(tmp_path / "plain", entry="nothing", given=given).run()
    assert Training(tmp_path / "later", {7: "raise"}, given=given).run() == plain
