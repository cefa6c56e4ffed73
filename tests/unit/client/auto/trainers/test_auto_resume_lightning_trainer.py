"""Lightning's Trainer with snapshots, on one rank. A fault is an exception, after which the script begins again."""

from __future__ import annotations

import contextlib
import copy
import gc
import importlib
import itertools
import logging
import os
import random
import signal
from collections import Counter, deque
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchmetrics import MeanMetric

import seamark
from seamark._auto.install.process import FRAMEWORKS
from seamark._auto.trainers import adapter as trainer_adapter
from seamark._auto.trainers.lightning import loop as lightning_loop
from seamark._base.aborts import RunRefused
from seamark._engine import pacing
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._state.loaders import batches
from seamark._worker.connection.notices import tell_user
from seamark._worker.stops import preemption
from seamark.integrations.lightning import AutoResume
from support import one_rank
from support.one_rank import Unsaved
from support.proofs import cases, size
from support.with_lightning import LIGHTNING

lightning = importlib.import_module(LIGHTNING)
builtin = lightning.callbacks
callback_connector = lightning.trainer.connectors.callback_connector
CSVLogger = lightning.loggers.CSVLogger
MixedPrecision = getattr(lightning.plugins, "MixedPrecision", None) or lightning.plugins.MixedPrecisionPlugin
SaveConfigCallback = importlib.import_module(f"{LIGHTNING}.cli").SaveConfigCallback

pytestmark = [pytest.mark.proof, pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")]

HOOKS = (
    "on_train_batch_start", "on_train_batch_end", "on_validation_batch_end", "on_validation_end",
    "on_train_epoch_start", "on_train_epoch_end", "on_train_end",
)  # fmt: skip
EVERYWHERE = [
    ("on_train_batch_start", 2),
    ("on_train_batch_end", 3),
    ("on_validation_batch_end", 4),
    ("on_train_batch_start", 4),
    ("on_train_batch_start", 7),
    ("on_train_epoch_end", 8),
    ("on_train_epoch_start", 8),
    ("on_train_end", 12),
]
"""By the hook, and the number of batches that are done. An epoch has four."""
SOME = [("on_train_batch_end", 3), ("on_train_batch_start", 4), ("on_train_epoch_end", 8)]


class Fault(Exception):
    pass


def new_process():
    one_rank.new_process()
    seamark._worker.calls.call._calls = itertools.count()


@pytest.fixture(autouse=True)
def _own_process(monkeypatch, memory, tmp_path):
    # The tests count repeated steps, and these are so short that the default would leave snapshots out.
    monkeypatch.setenv("SEAMARK_MAX_OVERHEAD", "none")
    monkeypatch.setattr(trainer_adapter, "_remove_at_exit", lambda pid: None)
    monkeypatch.setattr(os, "environ", os.environ.copy())
    monkeypatch.chdir(tmp_path)
    logging.getLogger(LIGHTNING).setLevel(logging.ERROR)
    # Each start would look through all installed packages, and through all objects of the other tests.
    monkeypatch.setattr(callback_connector, "_load_external_callbacks", lambda _: [], raising=False)
    gc.freeze()
    new_process()
    yield
    gc.unfreeze()
    new_process()


class Noisy(Dataset):
    loaded = 0

    def __init__(self, length=8, shift=0.0):
        self.length, self.shift = length, shift

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        Noisy.loaded += 1
        return torch.rand(2) + index / 10 + random.random() + self.shift


class Stream(IterableDataset):
    def __iter__(self):
        return (torch.rand(2) + index / 10 for index in range(8))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
        self.mean, self.losses = MeanMetric(), []

    def loss(self, batch):
        batch = torch.cat(batch) if isinstance(batch, list) else batch
        return (self.layers(batch) - batch.prod(1, keepdim=True)).square().mean()

    def training_step(self, batch, batch_idx):
        self.mean(loss := self.loss(batch))
        self.losses.append(loss.detach())
        self.log_dict({"train": loss, "mean": self.mean}, on_step=True, on_epoch=True, batch_size=2)
        self.log("largest", loss, on_step=False, on_epoch=True, reduce_fx=max, batch_size=2)
        if batch_idx == 0:
            self.log("first", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val", self.loss(batch))

    def on_train_epoch_end(self):
        self.log("sum", sum(self.losses))
        self.losses.clear()

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.05)
        plateau = ReduceLROnPlateau(optimizer, factor=0.7, patience=0, threshold=0.5)
        by_step = {"scheduler": StepLR(optimizer, 3, 0.9), "interval": "step"}
        by_epoch = {"scheduler": StepLR(optimizer, 1, 0.9)}
        return [optimizer], [{"scheduler": plateau, "monitor": "train_epoch"}, by_step, by_epoch]


class Manual(Model):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        for number, optimizer in enumerate(self.optimizers()):
            self.toggle_optimizer(optimizer)
            self.manual_backward(loss := self.loss(batch))
            # The second one adds up its gradients.
            if number == 0 or batch_idx % 2:
                optimizer.step()
                optimizer.zero_grad()
            self.untoggle_optimizer(optimizer)
        self.losses.append(loss.detach())
        self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizers = [torch.optim.Adam(part.parameters(), lr=0.05) for part in (self.layers[:2], self.layers[2:])]
        return optimizers, [StepLR(optimizers[0], 2, 0.9)]


class Faults(lightning.Callback):
    """A planned ``SIGTERM`` is sent, and not raised."""

    def __init__(self, planned, seen):
        planned, seen = Unsaved(planned), Unsaved(seen)
        for hook in HOOKS:
            setattr(self, hook, lambda trainer, *_, hook=hook: reach(hook, trainer))

        def reach(hook, trainer):
            place = hook, trainer.fit_loop.epoch_loop.batch_progress.total.processed
            if not trainer.sanity_checking:
                seen.append(place)
            if (*place, "SIGTERM") in planned:
                planned.remove((*place, "SIGTERM"))
                os.kill(os.getpid(), signal.SIGTERM)
            if place in planned:
                planned.remove(place)
                raise Fault


def made(*callbacks, **options):
    usual = {"max_epochs": 3, "log_every_n_steps": 1, "enable_progress_bar": False, "logger": CSVLogger("logs")}
    return lightning.Trainer(
        accelerator="cpu", enable_model_summary=False, callbacks=list(callbacks), **usual | options
    )


def shuffled():
    return DataLoader(Noisy(), 2, shuffle=True), DataLoader(Noisy(4), 2)


def outcome(trainer, *, files=True):
    names = sorted(str(path) for pattern in ("*.ckpt", "version_*") for path in Path().rglob(pattern))
    best = trainer.checkpoint_callback
    return {
        "model": {name: tensor.tolist() for name, tensor in trainer.lightning_module.state_dict().items()},
        "rates": [group["lr"] for optimizer in trainer.optimizers for group in optimizer.param_groups],
        "loop": trainer.fit_loop.state_dict() | {"state_dict": None},
        "metrics": {name: value.item() for name, value in trainer.callback_metrics.items()},
        "best": str(best.best_model_score),
        "files": files and (names, os.path.relpath(best.best_model_path or ".")),
        "logs": files and [path.read_text() for path in sorted(Path().rglob("metrics.csv"))],
        "random": torch.rand(1).item(),
    }


def script_with(*own, model=Model, data=shuffled, fit_options=(), **options):
    def script(*callbacks):
        lightning.seed_everything(0)
        copies = copy.deepcopy(own)
        for saves in (callback for callback in copies if getattr(callback, "dirpath", None)):
            # It has made its directory absolute before the run had its own.
            saves.dirpath = os.path.abspath(os.path.basename(saves.dirpath))
        trainer = made(*copies, *callbacks, **copy.deepcopy(options))
        trainer.fit(model(), *data(), **dict(fit_options))
        return outcome(trainer)

    return script


def compare(script, *faults, again=new_process):
    """Runs ``script(*callbacks)`` without and with snapshots and faults. Returns the batches that were repeated."""
    with pytest.MonkeyPatch.context() as patch:
        os.mkdir("plain")
        patch.chdir("plain")
        expected = script(Faults([], calm := []))
    planned, seen = list(faults), []
    with pytest.MonkeyPatch.context() as patch:
        os.mkdir("faults")
        patch.chdir("faults")
        for _ in faults:
            with pytest.raises((Fault, SystemExit)):
                script(Faults(planned, seen), AutoResume())
            again()
        assert script(Faults(planned, seen), AutoResume()) == expected
    assert {place for place in seen if place[0] != "on_train_epoch_start"} <= set(calm) <= set(seen)
    return (Counter(hook for hook, _ in seen) - Counter(hook for hook, _ in calm))["on_train_batch_end"]


def notes(caplog):
    return [
        record.message for record in caplog.records if record.name == "seamark" and "attached" not in record.message
    ]


def with_generator():
    generator = torch.Generator().manual_seed(1)
    return DataLoader(Noisy(), 2, shuffle=True, generator=generator), DataLoader(Noisy(4), 2, generator=generator)


def with_validation(make):
    return lambda: (make(), DataLoader(Noisy(4), 2))


SETUPS = {
    "plain": {},
    "validation in the epoch": {"val_check_interval": 2, "num_sanity_val_steps": 0},
    "by steps": {"max_epochs": None, "max_steps": 12, "enable_progress_bar": True},
    "limited": {"limit_train_batches": 4, "data": with_validation(lambda: DataLoader(Noisy(20), 2, shuffle=True))},
    "generator": {"data": with_generator, "val_check_interval": 2},
    "stream": {"data": with_validation(lambda: DataLoader(Stream(), 2))},
    "workers": {"data": with_validation(lambda: DataLoader(Noisy(), 2, shuffle=True, num_workers=1))},
    "two loaders": {"data": with_validation(lambda: [shuffled()[0], DataLoader(Noisy(6), 2, shuffle=True)])},
    "manual": {"model": Manual},
    "scaler": {"plugins": [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", growth_interval=2))]},
}


@pytest.mark.parametrize("setup", cases(SETUPS))
def test_faults_anywhere_repeat_at_most_one_step(setup, caplog):
    faults, repeated = (EVERYWHERE, 4) if setup == "plain" else (SOME, 2)
    assert compare(script_with(builtin.LearningRateMonitor(), **SETUPS[setup]), *faults) == repeated
    assert not notes(caplog)


@pytest.mark.parametrize(("more", "said"), [({}, 1), ({"SLURM_PTY_PORT": "1"}, 0)], ids=["batch", "interactive"])
def test_a_slurm_job_is_told_at_its_start_that_sigusr1_does_not_requeue_it(more, said, caplog):
    tell_user.cache_clear()
    os.environ.update(TORCHELASTIC_RUN_ID="run", SLURM_STEP_ID="0", SLURM_PROCID="0", **more)
    compare(script_with())
    assert sum("--signal=TERM@120" in note for note in notes(caplog)) == said


def test_a_step_with_accumulation_is_repeated_as_a_whole(caplog):
    script = script_with(builtin.GradientAccumulationScheduler({0: 2, 1: 3}))
    assert compare(script, ("on_train_batch_start", 3), ("on_train_batch_end", 7), ("on_train_batch_start", 8)) == 4
    assert not notes(caplog)


class SeededByStep(IterableDataset):
    def __init__(self, model):
        self.model = model

    def __iter__(self):
        generator = torch.Generator().manual_seed(self.model.global_step)
        return (torch.rand(2, generator=generator) for _ in range(8))


class Streaming(Model):
    def train_dataloader(self):
        return DataLoader(SeededByStep(self), 2)


def test_a_stream_that_takes_its_seed_from_the_global_step_continues(caplog):
    script = script_with(model=Streaming, data=tuple, limit_val_batches=0)
    assert compare(script, ("on_train_batch_end", 3), ("on_train_batch_start", 6), ("on_train_batch_start", 7)) == 1
    assert not notes(caplog)


class Remembering(Model):
    def __init__(self):
        super().__init__()
        self.memory = deque(maxlen=9_000)

    def training_step(self, batch, batch_idx):
        self.memory.extend((random.random(), self.global_step) for _ in range(3_000))
        return super().training_step(batch + random.choice(self.memory)[0], batch_idx)


def test_a_large_replay_buffer_of_the_module_is_restored(caplog):
    assert compare(script_with(model=Remembering), *SOME) == 2
    assert not notes(caplog)


def test_a_loader_with_a_state_continues_from_it():
    data = with_validation(lambda: StatefulDataLoader(torch.arange(80.0).view(40, 2) / 80, 2))
    assert compare(script_with(data=data, max_epochs=2), ("on_train_batch_start", 15), ("on_train_batch_end", 20)) == 1


def test_persistent_workers_shuffle_as_before(caplog):
    def data():
        samples, options = torch.arange(16.0).view(8, 2) / 16, {"num_workers": 1, "persistent_workers": True}
        return DataLoader(samples, 2, shuffle=True, **options), DataLoader(samples, 8, **options)

    compare(script_with(data=data, num_sanity_val_steps=0), ("on_train_batch_start", 2), ("on_train_batch_start", 6))
    assert not notes(caplog)


def test_the_earlier_batches_of_an_epoch_are_not_loaded_again():
    script = script_with(data=lambda: [DataLoader(Noisy(100), 2)], max_epochs=1, limit_val_batches=0)
    Noisy.loaded = 0
    compare(script, ("on_train_batch_start", 45))
    assert Noisy.loaded - 200 <= 12


def test_early_stopping_and_the_best_checkpoints_are_those_without_faults(caplog):
    stop = builtin.EarlyStopping("val", min_delta=100.0, patience=3)
    script = script_with(stop, builtin.ModelCheckpoint(monitor="val", save_top_k=2, save_last=True), max_epochs=9)
    assert compare(script, ("on_validation_batch_end", 8), ("on_train_epoch_start", 8), ("on_train_end", 16)) == 2
    assert not notes(caplog)


@pytest.mark.parametrize("save_last", size([True], [True, "link"]))
def test_last_means_no_checkpoint_of_the_same_training(save_last):
    saves = builtin.ModelCheckpoint("kept", every_n_train_steps=1, save_top_k=-1, save_last=save_last)
    script = script_with(saves, fit_options={"ckpt_path": "last"}, val_check_interval=1)
    assert compare(script, ("on_validation_end", 1), ("on_validation_end", 6)) == 2


@pytest.mark.parametrize("when", [{"every_n_epochs": 1}, {"every_n_train_steps": 5}])
def test_a_training_from_a_checkpoint_continues_as_it_began(when, tmp_path):
    def callbacks():
        return builtin.ModelCheckpoint(tmp_path / "first", "a", **when), builtin.EarlyStopping("val", 100.0, 3)

    made(*callbacks(), max_epochs=2).fit(Model(), *shuffled())
    options = {"max_epochs": 9, "fit_options": {"ckpt_path": tmp_path / "first/a.ckpt"}}
    script = script_with(builtin.ModelCheckpoint("second", **when), callbacks()[1], **options)
    compare(
        script, *((("on_train_batch_end", 7),) if "every_n_train_steps" in when else ()), ("on_train_batch_end", 11)
    )


class Average(lightning.Callback):
    def on_train_start(self, trainer, module):
        self.layers, self.epochs, self.is_odd = copy.deepcopy(module.layers), [], False

    def on_train_epoch_start(self, trainer, module):
        self.epochs.append(torch.rand(1).item())
        self.is_odd = not self.is_odd
        if trainer.current_epoch == 0:
            module.layers[1].eval()
        trainer.train_dataloader.dataset.shift = random.random()

    def on_train_batch_end(self, trainer, module, *_):
        for own, weight in zip(self.layers.parameters(), module.layers.parameters(), strict=True):
            own.data.lerp_(weight.data, 0.1 + self.is_odd / 10 + sum(self.epochs) / 10)

    def on_train_end(self, trainer, module):
        module.layers, self.layers = self.layers, module.layers


class WithState(lightning.Callback):
    """Only its ``state_dict`` knows what is in this object."""

    def __init__(self):
        self.counts = Counter({frozenset(): 0})

    def on_train_batch_end(self, trainer, module, *_):
        self.counts[frozenset()] += 1
        module.log("count", float(self.counts[frozenset()]))

    def state_dict(self):
        return {"count": self.counts[frozenset()]}

    def load_state_dict(self, state):
        self.counts[frozenset()] = state["count"]


def test_the_callbacks_of_the_script_continue(caplog):
    compare(script_with(Average(), WithState()), *SOME, ("on_train_end", 12))
    assert not notes(caplog)


class History:
    def __init__(self):
        self.rows = []


class InMemory(lightning.loggers.Logger):
    name, version, history = "memory", 0, None

    def log_hyperparams(self, *_):
        pass

    def log_metrics(self, metrics, step):
        self.history = self.history or History()
        self.history.rows.append((step, dict(metrics)))


def test_a_logger_that_keeps_its_history_in_memory_has_each_row_once(caplog):
    def script(*callbacks):
        lightning.seed_everything(0)
        trainer = made(*callbacks, logger=InMemory(), enable_checkpointing=False)
        trainer.fit(Model(), *shuffled())
        return trainer.logger.history.rows

    compare(script, *SOME, ("on_train_end", 12))
    assert all("had in memory" in note for note in notes(caplog))


class WithSumsOfMetrics(Model):
    def __init__(self):
        super().__init__()
        self.shared = MeanMetric()
        self.total = sum((MeanMetric() for _ in range(6)), self.shared)

    def training_step(self, batch, batch_idx):
        self.total.update((loss := super().training_step(batch, batch_idx)).detach())
        self.log("total", self.total.compute())
        return loss


def test_a_metric_that_is_made_of_others_continues(caplog):
    compare(script_with(model=WithSumsOfMetrics), *SOME)
    assert not notes(caplog)


@pytest.mark.skipif(not hasattr(builtin, "WeightAveraging"), reason="Lightning 2.6 has added it")
def test_the_average_of_the_weights_continues(caplog):
    compare(script_with(builtin.WeightAveraging(use_buffers=False), builtin.Timer("01:00:00:00")), *SOME)
    assert not notes(caplog)


def test_layers_that_join_the_training_later_continue(caplog):
    class HeadFirst(Model):
        def configure_optimizers(self):
            return torch.optim.Adam(self.layers[3].parameters(), lr=0.05)

    class Unfreeze(builtin.BaseFinetuning):
        def freeze_before_training(self, module):
            self.freeze(module.layers[0])

        def finetune_function(self, module, epoch, optimizer):
            if epoch == 1:
                self.unfreeze_and_add_param_group(module.layers[0], optimizer)

    compare(script_with(Unfreeze(), model=HeadFirst), *SOME, ("on_train_batch_end", 10))
    assert not notes(caplog)


@pytest.mark.parametrize("every", size([2], [1, 2]))
def test_loaders_that_are_made_again_are_those_of_their_epoch(every, caplog):
    class Data(lightning.LightningDataModule):
        def train_dataloader(self):
            return DataLoader(Noisy(shift=self.trainer.current_epoch + random.random()), 2, shuffle=True)

        def val_dataloader(self):
            return DataLoader(Noisy(4, shift=self.trainer.current_epoch), 2)

    script = script_with(data=lambda: [Data()], reload_dataloaders_every_n_epochs=every, max_epochs=4)
    compare(script, *SOME, ("on_train_batch_end", 14))
    assert not notes(caplog)


@pytest.mark.parametrize("every", size([2], [1, 2]))
def test_loaders_and_epoch_hooks_see_the_weights_of_the_first_time(every, caplog):
    class Choosing(Model):
        def train_dataloader(self):
            self.samples = Noisy(shift=self.layers[0].weight.sum().item())
            return DataLoader(self.samples, 2, shuffle=True)

        def val_dataloader(self):
            return DataLoader(Noisy(4), 2)

        def on_train_epoch_start(self):
            self.samples.offset = self.layers[1].running_mean.sum().item()
            seen.append((self.current_epoch, self.samples.shift, self.samples.offset))

    seen = []
    script = script_with(model=Choosing, data=tuple, reload_dataloaders_every_n_epochs=every, max_epochs=4)
    compare(script, ("on_train_batch_end", 3), ("on_train_batch_end", 11), ("on_train_batch_end", 15))
    assert len(set(seen)) == 4 < len(seen)
    assert not notes(caplog)


def test_several_fits_are_kept_apart():
    def script(*callbacks):
        lightning.seed_everything(0)
        first, model = made(*callbacks, Average(), max_epochs=1), Model()
        first.fit(model, *shuffled())
        first.fit_loop.max_epochs = 2
        first.fit(model, *shuffled())
        second = made(*callbacks, max_epochs=3)
        second.fit(model, *shuffled())
        return outcome(second)

    assert compare(script, ("on_train_batch_end", 3), ("on_train_batch_end", 6), ("on_train_batch_end", 10)) == 3


def new_job(monkeypatch):
    monkeypatch.delenv(seamark._base.environment.MEMORY_FD, raising=False)
    preemption._sigterm_received = False
    preemption._remove_handler()
    new_process()


def test_after_sigterm_a_new_job_continues_at_that_step(monkeypatch, caplog):
    faults = ("on_train_batch_start", 1, "SIGTERM"), ("on_train_batch_start", 6, "SIGTERM")
    script = script_with(builtin.ModelCheckpoint("kept", save_last=True), fit_options={"ckpt_path": "last"})
    assert compare(script, *faults, again=lambda: new_job(monkeypatch)) == 0
    assert "to start again, remove" in caplog.text


def test_the_exit_after_sigterm_passes_a_handler_that_reads_its_message(monkeypatch):
    class Reports(lightning.Callback):
        def on_exception(self, trainer, module, exception):
            exits.append((" ".join(exception.args), exception.code))

    exits = Unsaved([])
    compare(script_with(Reports()), ("on_train_batch_start", 1, "SIGTERM"), again=lambda: new_job(monkeypatch))
    assert exits.copy() == [("143", 143)]


def test_sigterm_after_batches_that_were_only_counted_gives_the_same_result(monkeypatch, caplog):
    # The setting is read from the real environment, which the fixture has replaced in os.environ.
    monkeypatch.setitem(os.environb, b"SEAMARK_MAX_OVERHEAD", b"0.001")
    monkeypatch.setattr(pacing, "CREDIT", 0.0)
    reads, read = [], batches.get_random_numbers
    monkeypatch.setattr(batches, "get_random_numbers", lambda: reads.append(None) or read())
    script = script_with(data=lambda: [DataLoader(Noisy(600), 2, shuffle=True)], max_epochs=1, limit_val_batches=0)
    assert compare(script, ("on_train_batch_end", 150, "SIGTERM"), again=lambda: new_job(monkeypatch)) == 0
    assert len(reads) < 200
    assert "other batches" not in caplog.text


def test_the_saved_configuration_of_the_command_line_is_no_obstacle():
    class Parser:
        def save(self, config, path, overwrite, **_):
            with open(path, "w" if overwrite else "x") as file:
                file.write(config)

    compare(script_with(SaveConfigCallback(Parser(), "seed: 0"), max_epochs=1), ("on_train_batch_start", 2))


def test_sigterm_in_the_first_validation_does_not_reach_the_handler_of_lightning():
    class Look(lightning.Callback):
        def on_sanity_check_start(self, *_):
            handlers.append(signal.getsignal(signal.SIGTERM))

    handlers = [signal.getsignal(signal.SIGTERM)]
    made(Look(), AutoResume(), max_steps=1).fit(Model(), *shuffled())
    assert handlers == [signal.getsignal(signal.SIGTERM)] * 2


def test_the_flag_attaches_to_a_trainer_without_the_callback(monkeypatch, caplog):
    monkeypatch.setenv(seamark._base.environment.AUTO_RESUME, "job")
    importlib.import_module(FRAMEWORKS[lightning.Trainer.__module__]).attach()
    tell_user.cache_clear()
    made(max_steps=1).fit(Model(), *shuffled())
    assert "auto-resume is attached to Trainer (Lightning" in caplog.text


def test_one_rank_does_not_train_on_its_share_of_two_devices(monkeypatch, mesh):
    environments = importlib.import_module(f"{LIGHTNING}.plugins.environments")

    class Unchecked(environments.TorchElasticEnvironment):
        def validate_settings(self, num_devices, num_nodes):
            """Lightning 2.0 has no such check."""

    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    monkeypatch.setenv(seamark._base.environment.AUTO_RESUME, "job")
    importlib.import_module(FRAMEWORKS[lightning.Trainer.__module__]).attach()
    with pytest.raises(RunRefused, match="add --nproc-per-node 2"):
        made(devices=2, strategy="ddp", plugins=[Unchecked()]).fit(Model(), *shuffled())


def test_a_trainer_of_the_other_package_continues():
    other = importlib.import_module("pytorch_lightning")

    class Small(other.LightningModule):
        def __init__(self, fails):
            super().__init__()
            self.layer, self.fails = nn.Linear(2, 1), lambda: fails

        def training_step(self, batch):
            steps.append(self.global_step)
            if self.fails() and self.global_step == 6:
                raise Fault
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    def script(*callbacks, fails=False):
        other.seed_everything(0)
        options = {"max_epochs": 2, "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        other.Trainer(accelerator="cpu", callbacks=list(callbacks), **options).fit(model := Small(fails), shuffled()[0])
        return model.layer.weight.tolist()

    steps = Unsaved(begun := [])
    with pytest.raises(Fault):
        script(AutoResume(), fails=True)
    new_process()
    assert script(AutoResume()) == script()
    assert begun[:9] == [*range(7), 6, 7]


class NewOptimizer(lightning.Callback):
    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1:
            trainer.strategy.setup_optimizers(trainer)


@pytest.mark.parametrize(
    ("callback", "reason"),
    [(builtin.StochasticWeightAveraging(0.01), "use WeightAveraging"), (NewOptimizer(), "has replaced an optimizer")],
)
def test_what_is_not_supported_is_named_and_trains_as_without_it(callback, reason, caplog):
    class OneSchedule(Model):
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    compare(script_with(callback, model=OneSchedule))
    assert [reason in note and "without auto-resume" in note for note in notes(caplog)] == [True]
    assert all(has_ended for directory, has_ended in trainer_adapter._has_ended.items() if os.getcwd() in directory)


def test_a_loader_whose_state_cannot_be_saved_is_named(caplog):
    class Opaque(DataLoader):
        def state_dict(self):
            return {"reader": object()}

    compare(script_with(data=lambda: [Opaque(Noisy(), 2)], max_epochs=1, limit_val_batches=0))
    assert ["can't be saved" in note and "reader" in note for note in notes(caplog)] == [True]


def test_a_release_without_a_private_name_is_left_alone(monkeypatch, caplog):
    monkeypatch.setattr(lightning_loop, "NEEDED", ("fit_loop._renamed",))
    compare(script_with(max_epochs=1))
    assert ["has no fit_loop._renamed" in note for note in notes(caplog)] == [True]


def train_with_nan(times, *callbacks, skips=False):
    """The loss of the third step is NaN so many times. With ``skips``, the script leaves that update out itself."""
    left = [times]

    class WithNan(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(2, 1)

        def training_step(self, batch):
            is_bad = self.global_step == 2 and left[0] > 0
            left[0] -= is_bad
            return None if is_bad and skips else self.layer(batch).square().mean() * (float("nan") if is_bad else 1.0)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.05)

    for _ in range(3):
        new_process()
        lightning.seed_everything(0)
        saves = builtin.ModelCheckpoint("saved", every_n_train_steps=1)
        saves.save_on_exception = True  # Lightning 2.5.0 has no such argument.
        with contextlib.suppress(BadStep):
            made(saves, *callbacks, max_epochs=1).fit(model := WithNan(), shuffled()[0])
            return model.layer.weight.tolist()
    raise AssertionError("the training gets no further")


def test_a_nan_that_comes_once_is_computed_again():
    assert train_with_nan(1, AutoResume()) == train_with_nan(0)


def test_a_nan_from_the_data_gets_into_no_checkpoint_of_the_trainer():
    with pytest.raises(seamark.RestartAbort, match=r"step 2 has put NaN or inf into model\.layer\.weight"):
        train_with_nan(9, AutoResume())
    assert os.listdir("saved") == ["epoch=0-step=2.ckpt"]


def test_a_bad_step_is_skipped_if_the_variable_says_so(monkeypatch):
    monkeypatch.setenv("SEAMARK_BAD_STEPS", "skip")
    assert train_with_nan(9, AutoResume()) == train_with_nan(9, skips=True)
