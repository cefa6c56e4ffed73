"""What Lightning decides by metrics is the same as with ``trainer.fit``, wherever a fault falls."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, random_split
from torchmetrics import MeanMetric

import seamark
from seamark._worker.stops import preemption
from seamark.integrations.lightning import fit
from support.one_rank import Unsaved
from support.proofs import cases, size
from support.wrapped_trainers import next_job, without_snapshots
from support.wrapped_trainers import survive_sigterm as survive_sigterm

pytestmark = pytest.mark.inprocess

SAMPLES = torch.randn(8, 2, generator=torch.Generator().manual_seed(1))
QUIET = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False}


class Faults:
    """One fault at each place that a training comes to: an exception, or with ``term`` a SIGTERM."""

    def __init__(self, kind: str = "") -> None:
        self.kind, self.passed = kind, Unsaved(set())

    def __call__(self, *place: Any) -> None:
        if self.kind and place not in self.passed:
            self.passed.add(place)
            if self.kind == "raise":
                raise InterruptedError
            if place[0] == "batch":
                os.kill(os.getpid(), signal.SIGTERM)


class Model(LightningModule):
    def __init__(self, faults: Faults, monitor: str = "val", interval: str = "epoch", lr: float = 0.3) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.faults, self.monitor, self.interval, self.lr = faults, monitor, interval, lr
        self.layer, self.mean = torch.nn.Linear(2, 1), MeanMetric()
        self.register_buffer("average", torch.zeros(1))

    def loss(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.layer(batch) - batch.prod(1, keepdim=True)).square().mean()

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        self.faults("batch", self.trainer.fit_loop.total_batch_idx)
        self.mean(loss := self.loss(batch))
        self.log_dict({"train": loss, "mean": self.mean}, on_step=True, on_epoch=True)
        return loss

    def on_train_batch_end(self, *_: Any) -> None:
        self.average.lerp_(self.layer.bias.detach(), 0.5)

    def validation_step(self, batch: torch.Tensor) -> None:
        self.faults("validation", self.global_step)
        self.log("val", self.loss(batch))

    def on_train_epoch_end(self) -> None:
        self.faults("epoch", self.current_epoch)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr)
        plateau = ReduceLROnPlateau(optimizer, factor=0.7, patience=0, threshold=0.05)
        by_metric = {"scheduler": plateau, "monitor": self.monitor, "interval": self.interval, "strict": False}
        return [optimizer], [by_metric, {"scheduler": StepLR(optimizer, 1, 0.9)}]


def outcome(
    home: Path, faults: Faults, monitor: str, interval: str, every: int, options: dict[str, Any], *more: Callback
) -> Any:
    """All that a training has decided. With ``every=0`` it runs without Seamark."""

    @seamark.unwrapped
    def main(call: seamark.CallWrapper) -> Any:
        call._number, preemption._sigterm_received = 0, False  # as in a new process
        best, stop = ModelCheckpoint(monitor="val"), EarlyStopping("val", min_delta=0.02, patience=2)
        limits = {"max_epochs": 4} | options
        trainer = Trainer(**QUIET, **limits, logger=CSVLogger(home), log_every_n_steps=1, callbacks=[best, stop, *more])
        model, data = Model(faults, monitor, interval), (DataLoader(SAMPLES, 2), DataLoader(SAMPLES, 4))
        if every:
            fit(trainer, call, model, *data, directory=home / "own", every=every, weights_only=True)
        else:
            trainer.fit(model, *data)
        return {
            "model": {name: one.tolist() for name, one in model.state_dict().items()},
            "schedules": [one.scheduler.state_dict() for one in trainer.lr_scheduler_configs],
            "end": (trainer.global_step, trainer.current_epoch, stop.wait_count, stop.stopped_epoch),
            "best": (best.best_model_score.item(), torch.load(best.best_model_path)["global_step"]),
            "metrics": {name: one.item() for name, one in trainer.callback_metrics.items()},
        }

    while True:
        try:
            return main()
        except (InterruptedError, SystemExit):
            pass


@pytest.fixture(autouse=True)
def quiet() -> None:
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("kind", "every", "has_snapshots"), [("raise", 1, False), ("term", 100, True), *size([], [("raise", 3, True)])]
)
@pytest.mark.parametrize(
    ("monitor", "interval", "options"),
    cases(
        [
            ("val", "epoch", {}),
            ("train_epoch", "epoch", {"accumulate_grad_batches": 3}),
            ("mean_epoch", "epoch", {"check_val_every_n_epoch": 2, "max_steps": 16}),
            ("val", "epoch", {"val_check_interval": 3}),
            ("val", "step", {"val_check_interval": 2, "min_epochs": 3}),
        ]
    ),
    ids=str,
)
def test_faults_change_no_decision(
    tmp_path: Path, kind: str, every: int, has_snapshots: bool, monitor: str, interval: str, options: dict[str, Any]
) -> None:
    plain = outcome(tmp_path / "plain", Faults(), monitor, interval, 0, options)
    more = [] if has_snapshots else [without_snapshots()]
    assert outcome(tmp_path, Faults(kind), monitor, interval, every, options, *more) == plain


def test_each_training_of_a_sweep_has_its_own_state(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def trained(call: seamark.CallWrapper | None, lr: float) -> list[float]:
        trainer = Trainer(**QUIET, logger=False, enable_checkpointing=False, max_epochs=1, limit_val_batches=0)
        model, data = Model(Faults(), lr=lr), DataLoader(SAMPLES, 2)
        fit(trainer, call, model, data, directory=tmp_path, every=3) if call else trainer.fit(model, data)
        return model.layer.weight.tolist()

    @seamark.unwrapped
    def sweep(number: int, rates: list[float], call: seamark.CallWrapper) -> list[list[float]]:
        call._number = number
        return [trained(call, lr) for lr in rates]

    plain = [trained(None, lr) for lr in (0.1, 0.2, 0.3)]
    assert sweep(0, [0.1, 0.2]) + sweep(1, [0.3]) == plain
    assert "continues" not in caplog.text
    # A replacement leaves out the first call.
    assert sweep(1, [0.3]) == plain[2:]
    next_job(tmp_path)
    assert sweep(0, [0.1, 0.2]) + sweep(1, [0.3]) == plain
    assert f"continues after step 4, from {tmp_path}/training-3/" in caplog.text


def test_a_given_seed_decides_the_order(tmp_path: Path) -> None:
    @seamark.unwrapped
    def trained(seed: int, directory: str, call: seamark.CallWrapper) -> list[float]:
        trainer = Trainer(**QUIET, logger=False, enable_checkpointing=False, max_epochs=2, limit_val_batches=0)
        model = Model(Faults())
        fit(trainer, call, model, DataLoader(SAMPLES, 2, shuffle=True), directory=tmp_path / directory, seed=seed)
        return model.layer.weight.tolist()

    assert trained(1, "first") == trained(1, "second") != trained(2, "third")


@pytest.mark.parametrize("is_seeded", [True, False])
def test_a_restart_in_process_splits_the_data_as_before(
    tmp_path: Path, is_seeded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)
    splits = Unsaved([])

    class Splitting(Model):
        def train_dataloader(self) -> DataLoader[Any]:
            part, _ = random_split(SAMPLES, [6, 2])
            splits.append(tuple(part.indices))
            return DataLoader(part, 2)

    model = Splitting(Faults("raise"))
    torch.manual_seed(1) if is_seeded else torch.seed()

    @seamark.unwrapped
    def main(call: seamark.CallWrapper) -> None:
        call._number = 0
        trainer = Trainer(**QUIET, logger=False, enable_checkpointing=False, max_epochs=1, limit_val_batches=0)
        fit(trainer, call, model, directory=tmp_path)

    for _ in range(2):
        with pytest.raises(InterruptedError):
            main()
    first, second = splits.copy()
    assert first == second


def test_a_trainer_may_train_a_second_stage(tmp_path: Path) -> None:
    def stages(call: seamark.CallWrapper | None, faults: Faults) -> Any:
        trainer = Trainer(**QUIET, logger=False, enable_checkpointing=False, num_sanity_val_steps=0)
        model, data = Model(faults), (DataLoader(SAMPLES, 4), DataLoader(SAMPLES, 8))
        for epochs in (1, 3):
            trainer.fit_loop.max_epochs = epochs
            fit(trainer, call, model, *data, directory=tmp_path, every=1) if call else trainer.fit(model, *data)
        return model.layer.weight.tolist(), [one.scheduler.state_dict() for one in trainer.lr_scheduler_configs]

    @seamark.unwrapped
    def main(faults: Faults, call: seamark.CallWrapper) -> Any:
        call._number = 0
        return stages(call, faults)

    faults, result = Faults("raise"), None
    while result is None:
        with contextlib.suppress(InterruptedError):
            result = main(faults)
    assert result == stages(None, Faults())
