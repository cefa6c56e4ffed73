"""transformers' Trainer with snapshots, on one rank. A fault is an exception, after which the script begins again."""

from __future__ import annotations

import contextlib
import copy
import os
import random
import time
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from transformers import EarlyStoppingCallback, PretrainedConfig, Trainer, TrainerCallback, TrainingArguments, set_seed

from seamark._auto.trainers import adapter as trainer_adapter
from seamark._base.environment import MEMORY_FD
from seamark._engine.bad_steps.verdicts import BadStep
from seamark.inprocess.exceptions import RestartAbort
from seamark.integrations.transformers import AutoResume
from support.one_rank import Unsaved, end_job, new_process


class Fault(Exception):
    pass


@pytest.fixture(autouse=True)
def at_exit(monkeypatch, memory, tmp_path):
    """Each test is a process of its own. Gives the functions that would be called at its exit."""
    # The tests count repeated steps, and these are so short that the default would leave snapshots out.
    monkeypatch.setenv("SEAMARK_MAX_OVERHEAD", "none")
    monkeypatch.setattr(trainer_adapter, "_has_ended", {})
    monkeypatch.setattr(trainer_adapter, "atexit", SimpleNamespace(register=(functions := []).append))
    trainer_adapter._remove_at_exit.cache_clear()
    monkeypatch.chdir(tmp_path)
    new_process()
    yield functions
    new_process()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(2, 64)
        self.layers = nn.ModuleDict({"default": nn.Sequential(nn.Dropout(0.2), nn.Linear(64, 1))})

    def forward(self, inputs, labels):
        return {"loss": (self.layers["default"](self.base(inputs)) - labels).square().mean()}


class Noisy(Dataset):
    loaded = 0

    def __init__(self, length=10):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        Noisy.loaded += 1
        return {"inputs": torch.rand(2) + index / 10 + random.random(), "labels": torch.ones(1)}


class Stream(IterableDataset):
    def __iter__(self):
        return ({"inputs": torch.full((2,), index / 10), "labels": torch.ones(1)} for index in range(10))


class Faults(TrainerCallback):
    def __init__(self, planned, seen):
        planned, seen = Unsaved(planned), Unsaved(seen)
        for hook in ("on_step_begin", "on_step_end", "on_epoch_end", "on_evaluate", "on_save", "on_train_end"):
            setattr(self, hook, lambda args, state, control, hook=hook, **_: reach(hook, state.global_step))

        def reach(hook, step):
            seen.append((hook, step))
            if (hook, step) in planned:
                planned.remove((hook, step))
                raise Fault


def made(*callbacks, kind=Trainer, data=None, model=None, **arguments):
    set_seed(0)
    usual = {"num_train_epochs": 3, "per_device_train_batch_size": 2, "logging_steps": 2, "save_strategy": "no"}
    settings = TrainingArguments("out", use_cpu=True, report_to="none", disable_tqdm=True, **usual | arguments)
    data = Noisy() if data is None else data
    return kind((model or Model)(), settings, train_dataset=data, eval_dataset=Noisy(4), callbacks=list(callbacks))


def outcome(trainer, output):
    history = [
        {key: value for key, value in entry.items() if "time" not in key and "second" not in key}
        for entry in trainer.state.log_history
    ]
    return (
        [weight.tolist() for weight in trainer.model.parameters()],
        output.training_loss,
        history,
        torch.rand(1).item(),
    )


def compare(script, *faults):
    """Runs ``script(*callbacks)`` without and with snapshots and faults. Returns the steps that were made again."""
    with pytest.MonkeyPatch.context() as patch:
        os.mkdir("plain")
        patch.chdir("plain")
        expected = script(Faults([], calm := []))
    planned, seen = list(faults), []
    for _ in faults:
        with pytest.raises(Fault):
            script(Faults(planned, seen), AutoResume())
        new_process()
    assert script(Faults(planned, seen), AutoResume()) == expected
    assert list(dict.fromkeys(seen)) == list(dict.fromkeys(calm))
    return sum(hook == "on_step_end" for hook, _ in seen) - sum(hook == "on_step_end" for hook, _ in calm)


def plain_script(*own, **options):
    def script(*callbacks):
        trainer = made(*copy.deepcopy(own), *callbacks, **options)
        return outcome(trainer, trainer.train())

    return script


def notes(caplog):
    return [
        record.message for record in caplog.records if record.name == "seamark" and "attached" not in record.message
    ]


EACH_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
SETUPS = {
    "plain": {},
    "accumulation": {"gradient_accumulation_steps": 2, "max_steps": 15},
    "evaluation": {**EACH_EPOCH, "eval_on_start": True, "lr_scheduler_type": "reduce_lr_on_plateau"},
    "stream": {"data": Stream(), "max_steps": 15},
    "workers": {"dataloader_num_workers": 1},
    "no skipping": {"ignore_data_skip": True},
}


@pytest.mark.parametrize("setup", SETUPS)
def test_faults_at_any_step_repeat_at_most_that_step(setup, caplog):
    faults = [("on_step_begin", 2), ("on_step_end", 5), ("on_step_begin", 6), ("on_step_end", 9), ("on_epoch_end", 15)]
    assert compare(plain_script(**SETUPS[setup]), *faults) == 3
    assert not notes(caplog)


def test_a_loader_with_its_own_generator_shuffles_later_epochs_as_before():
    class Own(Trainer):
        def get_train_dataloader(self):
            return DataLoader(self.train_dataset, 2, shuffle=True, generator=torch.Generator().manual_seed(1))

    assert compare(plain_script(kind=Own), ("on_step_begin", 5), ("on_step_begin", 13)) == 0


def test_early_stopping_keeps_its_count_through_faults_in_evaluations_and_saves():
    script = plain_script(EarlyStoppingCallback(3, 100.0), **EACH_EPOCH, num_train_epochs=9, save_total_limit=1)
    assert compare(script, ("on_evaluate", 10), ("on_save", 15), ("on_train_end", 20)) == 3


class Meter:
    def __init__(self):
        self.total = 0.0

    def add(self, number):
        self.total += number


class Average(TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        self.model, self.meter, self.epochs = copy.deepcopy(model), Meter(), []

    def on_epoch_begin(self, args, state, control, **_):
        self.epochs.append(state.epoch)

    def on_step_end(self, args, state, control, model, **_):
        self.meter.add(model.base.bias[0].item())
        for own, weight in zip(self.model.parameters(), model.parameters(), strict=True):
            own.data.lerp_(weight.data, 0.1)

    def on_train_end(self, args, state, control, model, **_):
        model.load_state_dict(self.model.state_dict())
        state.log_history.append({"sum": self.meter.total, "epochs": self.epochs})


class WithMetrics(Trainer):
    """Collects metrics between two logs, as TRL's trainers do."""

    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self._metrics = {"train": defaultdict(list)}

    def compute_loss(self, *arguments, **named):
        loss = super().compute_loss(*arguments, **named)
        self._metrics["train"]["square"].append(loss.item() ** 2)
        return loss

    def log(self, logs, *more):
        super().log(logs | {name: sum(values) for name, values in self._metrics["train"].items()}, *more)
        self._metrics["train"].clear()


def test_the_attributes_of_callbacks_and_subclasses_continue(caplog):
    assert compare(plain_script(Average(), kind=WithMetrics), ("on_step_end", 4), ("on_step_begin", 10)) == 1
    assert not notes(caplog)


def test_a_callback_at_the_start_of_an_epoch_sees_its_first_weights(caplog, capsys):
    class Shows(TrainerCallback):
        def on_epoch_begin(self, args, state, control, model, **_):
            print("saw", model.base.bias.sum().item())

    compare(plain_script(Shows()), ("on_step_end", 3), ("on_step_end", 9))
    seen = [line for line in capsys.readouterr().out.splitlines() if line.startswith("saw")]
    assert seen[3:] == [seen[0], seen[0], seen[1], seen[1], seen[2]]
    assert not notes(caplog)


def test_an_attribute_that_cannot_be_saved_is_named(caplog):
    class Late(TrainerCallback):
        def on_step_end(self, *_, **__):
            self.helper = getattr(self, "helper", object())

    compare(plain_script(Late()), ("on_step_end", 4))
    assert ["Late.helper" in note for note in notes(caplog)] == [True]


def test_a_training_that_has_ended_makes_no_step_after_a_fault_in_the_next_one():
    def script(*callbacks):
        first = made(*callbacks, Average(), max_steps=4, save_steps=2, **EACH_EPOCH)
        result = outcome(first, first.train())
        second = made(*callbacks, learning_rate=0.1, model=lambda: first.model, **EACH_EPOCH)
        return result, outcome(second, second.train())

    assert compare(script, ("on_step_begin", 8), ("on_step_begin", 12)) == 0


@pytest.mark.parametrize("has_memory", [True, False])
def test_a_training_that_has_ended_returns_the_same_loss_again(has_memory, monkeypatch):
    """Its last step is not logged. Without the memory, the script continues from the trainer's last checkpoint."""
    if not has_memory:
        monkeypatch.delenv(MEMORY_FD)
    first = made(AutoResume(), logging_steps=4, save_strategy="epoch")
    expected = outcome(first, first.train())
    new_process()
    again = made(AutoResume(), logging_steps=4, save_strategy="epoch")
    assert outcome(again, again.train(resume_from_checkpoint=True)) == expected


@pytest.mark.parametrize(("has_saved", "from_checkpoint"), [(True, True), (False, False), (False, True)])
def test_a_job_after_one_that_was_lost_behind_its_training_has_its_result_or_says_what_differs(
    has_saved, from_checkpoint, monkeypatch, caplog
):
    def script(**options):
        new_process()
        trainer_adapter._has_ended.clear()
        trainer = made(AutoResume(), logging_steps=4, save_strategy="epoch")
        return outcome(trainer, trainer.train(**options))

    monkeypatch.setenv("SEAMARK_SAVE_EVERY", "never" if from_checkpoint else "0")
    expected = script()
    if has_saved:
        end_job()
    monkeypatch.delenv(MEMORY_FD)
    found, differs = script(resume_from_checkpoint=from_checkpoint), from_checkpoint and not has_saved
    assert found[0] == expected[0]
    assert (found != expected) == ("the mean loss, may differ" in caplog.text) == differs


def test_what_a_model_writes_into_its_configuration_outlives_a_fault_after_the_training():
    class Configured(Model):
        def __init__(self):
            super().__init__()
            self.config = PretrainedConfig()

        def forward(self, inputs, labels):
            self.config.problem_type = "regression"
            return super().forward(inputs, labels)

    for _ in range(2):
        new_process()
        trainer = made(Faults([], seen := []), AutoResume(), model=Configured)
        trainer.train()
    assert [hook for hook, _ in seen] == ["on_train_end"]
    assert trainer.model.config.problem_type == "regression"


def test_the_runtime_includes_the_steps_before_a_fault(monkeypatch):
    class AnHourLong(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 2:
                monkeypatch.setattr(time, "time", lambda now=time.time: now() + 3600)

    with pytest.raises(Fault):
        made(AnHourLong(), Faults([("on_step_end", 4)], []), AutoResume()).train()
    new_process()
    assert made(AnHourLong(), AutoResume()).train().metrics["train_runtime"] > 3600


def test_a_training_from_a_checkpoint_continues_after_that_one_is_gone():
    def script(*callbacks):
        if not os.path.exists("out"):
            made(max_steps=7, save_strategy="steps", save_steps=2).train()
        trainer = made(*callbacks, save_strategy="steps", save_total_limit=1)
        return outcome(trainer, trainer.train(resume_from_checkpoint="out/checkpoint-7"))

    assert compare(script, ("on_step_begin", 9), ("on_step_end", 12)) == 1


def test_the_earlier_batches_of_an_epoch_are_not_loaded_again(caplog):
    script = plain_script(data=Noisy(100), num_train_epochs=1)
    Noisy.loaded = 0
    compare(script, ("on_step_begin", 45))
    assert Noisy.loaded - 200 <= 12
    assert not notes(caplog)


def test_a_dataset_with_a_generator_of_its_own_continues(caplog):
    class Masked(Noisy):
        def __init__(self):
            self.length, self.generator = 10, random.Random(0)

        def __getitem__(self, index):
            return {"inputs": torch.full((2,), self.generator.random()), "labels": torch.ones(1)}

    compare(lambda *callbacks: plain_script(data=Masked())(*callbacks), ("on_step_end", 4), ("on_step_end", 8))
    assert not notes(caplog)


class Regrouped(Dataset):
    def __init__(self):
        self.generator, self.rows = np.random.default_rng(0), np.arange(10)
        self.regroup()

    def regroup(self):
        self.generator.shuffle(self.rows)
        self.pairs = [(self.rows[at : at + 2].copy(), at) for at in range(9)] * 2

    def __len__(self):
        return len(self.pairs)

    def __getitem__(self, index):
        return {"inputs": torch.tensor(self.pairs[index][0] / 10).float(), "labels": torch.ones(1)}


class Regrouping(TrainerCallback):
    def __init__(self, dataset):
        self.dataset = dataset

    def on_epoch_end(self, *_, **__):
        self.dataset.regroup()


def test_a_dataset_that_a_callback_shuffles_between_epochs_continues(caplog):
    def script(*callbacks):
        trainer = made(Regrouping(data := Regrouped()), *callbacks, data=data)
        return outcome(trainer, trainer.train())

    compare(script, ("on_step_begin", 9), ("on_step_begin", 16), ("on_step_end", 21))
    assert not notes(caplog)


def test_the_disk_gets_the_state_from_time_to_time_for_a_job_that_loses_its_memory(monkeypatch):
    monkeypatch.setenv("SEAMARK_SAVE_EVERY", "0")
    with pytest.raises(Fault):
        made(Faults([("on_step_end", 12)], []), AutoResume()).train()
    new_process()
    monkeypatch.delenv(MEMORY_FD)
    trainer = made(Faults([], seen := []), AutoResume())
    resumed = outcome(trainer, trainer.train())
    assert seen[0][1] > 0
    assert resumed == plain_script()()


@pytest.mark.parametrize("second_ends", [False, True])
def test_the_saved_states_are_removed_only_after_the_last_training(at_exit, tmp_path, monkeypatch, second_ends):
    monkeypatch.setenv("SEAMARK_SAVE_EVERY", "0")
    monkeypatch.delattr("sys.last_value", raising=False)
    made(AutoResume(), max_steps=4).train()
    second = made(Faults([] if second_ends else [("on_step_end", 3)], []), AutoResume(), max_steps=4)
    second.args.output_dir = "second"
    with contextlib.suppress(Fault):
        second.train()
    new_process()
    for function in at_exit:
        function()
    assert len(list(tmp_path.glob("*/_seamark*"))) == (0 if second_ends else 2)


def with_adapter(seed=0):
    torch.manual_seed(seed)
    model = Model()
    model.base.requires_grad_(False)
    model.peft_config = {"default": None}
    return model


def test_frozen_weights_are_left_out_and_others_end_the_job(tmp_path, monkeypatch):
    monkeypatch.setenv("SEAMARK_SAVE_EVERY", "0")
    compare(plain_script(model=with_adapter), ("on_step_begin", 4))
    saved = torch.load(max(tmp_path.glob("out/_seamark/step_*.pt")), weights_only=True)
    assert "base.weight" not in repr(saved.get("state", saved)["model"].keys())
    new_process()
    with pytest.raises(RestartAbort, match="frozen weights differ from"):
        made(AutoResume(), model=lambda: with_adapter(1)).train()


@pytest.mark.parametrize("part", [lambda weight: weight.data, lambda weight: weight[0]], ids=["all", "one row"])
def test_frozen_weights_that_the_training_changes_need_an_option(part):
    class Merge(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            part(model.base.weight).add_(0.01)

    with pytest.raises(Fault):
        made(Merge(), Faults([("on_step_end", 4)], []), AutoResume(), model=with_adapter).train()
    new_process()
    with pytest.raises(RestartAbort, match="keep_frozen=True"):
        made(Merge(), AutoResume(), model=with_adapter).train()


def test_with_that_option_they_continue():
    class Merge(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            model.base.weight.data += 0.01

    def script(faults, *resume):
        trainer = made(Merge(), faults, *(AutoResume(keep_frozen=True) for _ in resume), model=with_adapter)
        return outcome(trainer, trainer.train())

    assert compare(script, ("on_step_end", 4)) == 1


class Opaque(torch.optim.SGD):
    def step(self, closure=None):
        self.state[self.param_groups[0]["params"][0]]["projector"] = object()
        return super().step(closure)


@pytest.mark.parametrize(
    ("options", "reason"),
    [({"auto_find_batch_size": True}, "auto_find_batch_size"), ({"optimizer": Opaque}, "can't be saved")],
)
def test_what_is_not_supported_is_named_and_trains_as_without_it(options, reason, caplog):
    def script(*callbacks):
        trainer = made(*callbacks, **{name: value for name, value in options.items() if name != "optimizer"})
        if "optimizer" in options:
            trainer.optimizer = Opaque(trainer.model.parameters(), lr=0.01)
        return outcome(trainer, trainer.train())

    compare(script)
    assert [reason in note and "without auto-resume" in note for note in notes(caplog)] == [True]


def train_with_nan(times, *callbacks, skips=False):
    """The loss of the fourth step is NaN so many times. With ``skips``, the script leaves that update out itself."""
    left = [times]

    class WithNan(Trainer):
        def compute_loss(self, *arguments, **named):
            is_bad = self.state.global_step == 3 and left[0] > 0
            left[0] -= is_bad
            return super().compute_loss(*arguments, **named) * (float("nan") if is_bad else 1.0)

    class Skip(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, model, **_):
            if skips and state.global_step == 3:
                model.zero_grad()

    for _ in range(3):
        new_process()
        trainer = made(Skip(), *callbacks, kind=WithNan, max_steps=6, save_strategy="steps", save_steps=2)
        with contextlib.suppress(BadStep):
            trainer.train()
            return [weight.tolist() for weight in trainer.model.parameters()]
    raise AssertionError("the training gets no further")


def test_a_nan_that_comes_once_is_computed_again():
    assert train_with_nan(1, AutoResume()) == train_with_nan(0)


def test_a_nan_from_the_data_gets_into_no_checkpoint_of_the_trainer():
    with pytest.raises(RestartAbort, match=r"step 3 has put NaN or inf into model\.base\.weight"):
        train_with_nan(9, AutoResume())
    assert [name for name in os.listdir("out") if name.startswith("checkpoint")] == ["checkpoint-2"]


def test_a_bad_step_is_skipped_if_the_variable_says_so(monkeypatch):
    monkeypatch.setenv("SEAMARK_BAD_STEPS", "skip")
    assert train_with_nan(9, AutoResume()) == train_with_nan(9, skips=True)
