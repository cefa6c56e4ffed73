"""A training of transformers' ``Trainer`` continues only where it can, and does no step too many."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

import seamark
from seamark._worker.stops import preemption
from seamark.integrations.transformers import train
from support.one_rank import end_job
from support.wrapped_trainers import next_job

pytestmark = pytest.mark.inprocess


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.layer(inputs) - labels).square().mean()}


def trained(
    home: Path,
    options: dict[str, Any] | None = None,
    callbacks: Sequence[TrainerCallback] = (),
    number: int = 0,
    **arguments: Any,
) -> tuple[int, list[float]]:
    """The last step, and the parameters. ``number`` counts the calls of the script before this one."""

    @seamark.unwrapped
    def main(call: seamark.CallWrapper) -> tuple[int, list[float]]:
        call._number = number
        quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True}
        settings = TrainingArguments(str(home), per_device_train_batch_size=2, **quiet, **arguments)
        data = [{"inputs": torch.tensor([float(one)]), "labels": torch.ones(1)} for one in range(8)]
        torch.manual_seed(0)
        trainer = Trainer(Model(), settings, train_dataset=data, eval_dataset=data, callbacks=[*callbacks])
        step = train(trainer, call, **(options or {})).global_step
        assert trainer.state.global_step == step
        return step, [one.item() for one in trainer.model.parameters()]

    return main()


@pytest.mark.parametrize("end", [{"max_steps": 5}, {"num_train_epochs": 1.5}, {"num_train_epochs": 2}])
def test_a_training_that_has_ended_is_only_loaded(tmp_path: Path, end: dict[str, float]) -> None:
    first = trained(tmp_path, **end, save_steps=1)
    next_job(tmp_path)
    assert trained(tmp_path, **end, save_steps=1) == first
    next_job(tmp_path)
    assert trained(tmp_path, max_steps=first[0] + 1)[0] == first[0] + 1


def test_a_run_can_be_extended_after_its_job_has_failed_behind_it(tmp_path: Path, memory: Any) -> None:
    first = trained(tmp_path, max_steps=3)
    end_job()
    assert trained(tmp_path, max_steps=3) == first
    end_job()
    assert trained(tmp_path, max_steps=5)[0] == 5


def test_a_trainer_that_cannot_have_snapshots_continues_from_its_checkpoints(tmp_path: Path, memory: Any) -> None:
    steps = []

    class Fault(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            steps.append(state.global_step)
            if len(steps) == 4:
                raise InterruptedError

    arguments = {"max_steps": 6, "save_steps": 2, "auto_find_batch_size": True}
    with pytest.raises(InterruptedError):
        trained(tmp_path, callbacks=[Fault()], **arguments)
    assert trained(tmp_path, callbacks=[Fault()], **arguments) == trained(tmp_path / "calm", **arguments)
    assert steps == [1, 2, 3, 4, 3, 4, 5, 6]


@pytest.mark.parametrize("has_snapshots", [True, False])
def test_a_training_that_was_stopped_early_does_not_go_on_after_a_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_snapshots: bool
) -> None:
    class Stop(TrainerCallback):
        def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = state.global_step == 8

    class Fault(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            raise InterruptedError

    each_epoch = {"save_strategy": "epoch", "eval_strategy": "epoch", "num_train_epochs": 4}
    each_epoch["auto_find_batch_size"] = not has_snapshots
    first = trained(tmp_path, callbacks=[Stop()], **each_epoch)
    assert first[0] == 8
    monkeypatch.setenv("SEAMARK_GENERATION", "1")
    assert trained(tmp_path, **each_epoch) == first
    monkeypatch.delenv("SEAMARK_GENERATION")
    next_job(tmp_path)
    with pytest.raises(InterruptedError):
        trained(tmp_path, callbacks=[Fault()], **each_epoch)
    monkeypatch.setenv("SEAMARK_GENERATION", "1")
    assert trained(tmp_path, **each_epoch)[0] == 16, "a new job trains on, also after a fault"


def test_checkpoints_without_an_optimizer_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="save_only_model"):
        trained(tmp_path, save_only_model=True)


def test_a_checkpoint_that_would_not_be_used_is_refused(tmp_path: Path) -> None:
    trained(tmp_path / "pretrained", max_steps=2)
    given = {"resume_from_checkpoint": str(tmp_path / "pretrained" / "checkpoint-2")}
    for steps in (3, 4):
        assert trained(tmp_path / "out", given, max_steps=steps)[0] == steps
        next_job(tmp_path)
    trained(tmp_path / "other", max_steps=2)
    with pytest.raises(ValueError, match="would not be used"):
        trained(tmp_path / "other", given, max_steps=4)


def test_a_torn_checkpoint_that_the_script_gives_is_not_read(tmp_path: Path) -> None:
    """Many scripts give the trainer's newest checkpoint, as ``get_last_checkpoint`` finds it."""
    torn = tmp_path / "checkpoint-2"
    torn.mkdir()
    (torn / "model.safetensors").touch()
    for given in (str(torn), True):
        assert trained(tmp_path, {"resume_from_checkpoint": given}, max_steps=3, save_strategy="no")[0] == 3
        next_job(tmp_path)
    trained(tmp_path, max_steps=1, save_steps=1)
    next_job(tmp_path)
    assert trained(tmp_path, {"resume_from_checkpoint": get_last_checkpoint(tmp_path)}, max_steps=4)[0] == 4


def test_each_training_of_a_sweep_has_its_own_state(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    first = trained(tmp_path, max_steps=3, learning_rate=0.1)
    second = trained(tmp_path, max_steps=3, learning_rate=0.5, number=1)
    assert second == trained(tmp_path / "alone", max_steps=3, learning_rate=0.5) != first
    assert "continues" not in caplog.text
    next_job(tmp_path)
    assert trained(tmp_path, max_steps=3) == first
    assert trained(tmp_path, max_steps=3, number=1) == second
    assert f"continues after step 3, from {tmp_path}/training-2/checkpoint-3" in caplog.text
    stage = trained(tmp_path, {"resume_from_checkpoint": True}, max_steps=4, number=2)
    assert stage == trained(tmp_path / "alone", max_steps=4)


@pytest.mark.parametrize("fault", ["raise", "term"])
def test_a_fault_gives_early_stopping_no_more_patience(tmp_path: Path, fault: str) -> None:
    class Fault(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if (fault, state.global_step) == ("raise", 9):
                raise InterruptedError
            if (fault, state.global_step) == ("term", 7):
                os.kill(os.getpid(), signal.SIGTERM)

    def stopped(home: Path, *more: TrainerCallback) -> tuple[int, list[float]]:
        preemption._sigterm_received = False
        each_epoch = {"save_strategy": "epoch", "eval_strategy": "epoch", "metric_for_best_model": "loss"}
        return trained(home, callbacks=[EarlyStoppingCallback(2, 100.0), *more], num_train_epochs=9, **each_epoch)

    with pytest.raises((InterruptedError, SystemExit)):
        stopped(tmp_path, Fault())
    assert stopped(tmp_path) == stopped(tmp_path / "calm")
