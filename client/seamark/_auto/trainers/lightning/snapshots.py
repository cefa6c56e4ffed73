"""Snapshots in the loop of Lightning's ``Trainer``.

Snapshots are taken at the start of a step, after the previous step's validation, checkpoints and end-of-epoch hooks. A
failure in any of those therefore repeats the previous step. On resume, the trainer starts as it did the first time,
enters the interrupted epoch, and gets its state when it fetches the first batch.
"""

from __future__ import annotations

import contextlib
import inspect
import operator
import os
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader, Dataset

from seamark._auto.adapters.attaching import Unsupported, attaching, is_on, major_minor, refuse, suspect_untested
from seamark._auto.adapters.attributes import SCALARS, Holder
from seamark._auto.adapters.trainings import RecordedTraining
from seamark._auto.files.spelling import spelled
from seamark._auto.loops.importing import follow_loops_of
from seamark._auto.record.directory import saved_at
from seamark._auto.record.names import DIRECTORY
from seamark._auto.run.script_run import current_run
from seamark._auto.trainers.adapter import TrainerAdapter, refused_together
from seamark._auto.trainers.lightning import loop as inside
from seamark._auto.trainers.lightning.data import Loaders
from seamark._auto.trainers.lightning.files import Files
from seamark._base.aborts import RunRefused
from seamark._base.patching import replaced, wrapped
from seamark._base.urls import is_url
from seamark._engine.training_run import explained
from seamark._objects.locations import problem_with
from seamark._state.loaders.samples import batch_size_of, rescaled
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._state.stateful import Value
from seamark._torch.group import world_size
from seamark._worker.connection.notices import tell_user
from seamark._worker.errors.suspects import SUSPECTS

OLDEST, NEWEST = (2, 0), (2, 6)
"""The oldest and newest Lightning versions that this module is tested with. Others only become suspects."""
STRATEGIES = ("SingleDeviceStrategy", "DDPStrategy", "FSDPStrategy", "ModelParallelStrategy")
PRECISIONS = ("Precision", "MixedPrecision", "HalfPrecision", "DoublePrecision", "FSDPPrecision")
REFUSED = {
    "StochasticWeightAveraging": "replaces the LR scheduler during training: use WeightAveraging",
    "ModelPruning": "replaces weights during training",
    "BatchSizeFinder": "makes trial runs",
    "LearningRateFinder": "makes trial runs",
}
ONLY_SHOW = ("ProgressBar", "ModelSummary", "LearningRateMonitor", "DeviceStatsMonitor", "ThroughputMonitor")
"""Callbacks that only display or monitor. Their state is process-local and is not saved."""
RELOAD, EPOCH_HOOKS = (0, 0), (1, 0)
"""The stretches of code that a resume runs again: the making of loaders, which may serve several epochs, and the hooks
at the start of an epoch."""
_SCHEDULER = operator.attrgetter("scheduler")

_fitting: list[Any] = []
"""The trainers that are currently fitting. A trainer run by another trainer's callback is part of the outer step."""


def attach() -> None:
    """Patches ``Trainer.fit`` to take snapshots under ``--auto-resume`` or with the ``AutoResume`` callback."""
    inside.around_each_fit(_resuming)


@contextlib.contextmanager
def _resuming(trainer: Any) -> Iterator[None]:
    def setup_environment(original: Callable[[], None]) -> None:
        # Only now are there a process group and the module's own callbacks.
        original()
        if is_on():
            _check_ranks(trainer)
        of_fit = [callback for callback in trainer.callbacks if _is_a(callback, "SeamarkCallback")]
        if of_fit:
            stack.enter_context(of_fit[0]._protecting(trainer))
        elif is_on() and (misfit := _misfit(trainer)):
            with attaching():
                suspect_untested({misfit: True})
                follow_loops_of(inside.modules_of_loop(trainer))
        elif is_on() or _has_callback(trainer, "AutoResume"):
            with attaching(hooks := stack.enter_context(contextlib.ExitStack())):
                refuse(why_not(trainer))
                adapter = hooks.enter_context(
                    TrainerAdapter(_root_of(trainer), _directory_of_command(), trainer=trainer)
                )
                hooks.enter_context(FitLoop(trainer, adapter).attached())

    with contextlib.ExitStack() as stack:
        if not _fitting:
            with attaching():
                stack.enter_context(wrapped(trainer.strategy, setup_environment=setup_environment))
        _fitting.append(trainer)
        stack.callback(_fitting.pop)
        yield


def _check_ranks(trainer: Any) -> None:
    """Refuses a trainer that is the only rank of its job, but would start further ranks under plain Python.

    Lightning 2.0 would train on the first rank's share of the data alone. Later releases raise an error themselves.
    """
    devices = getattr(trainer.strategy, "num_processes", 1)
    if devices > 1 and trainer.world_size == 1:
        with explained():
            raise RunRefused(
                f"the Trainer has {devices} devices, but the job has one rank, which would train on a part of the "
                f"data: add --nproc-per-node {devices}, or put '-- python' before the script"
            )


def _root_of(trainer: Any) -> str:
    """Returns the directory under which the trainer's state is saved, normally ``default_root_dir``.

    If that is a URL, a state that an earlier job has saved in the working directory comes first.
    """
    root, local = str(trainer.default_root_dir), os.getcwd()
    if not is_url(root):
        return root
    if problem := problem_with(root):
        tell_user(f"the state is not saved to default_root_dir, because {problem}")
    return local if problem or saved_at(f"{local}/{_directory_of_command()}") else root


def _directory_of_command() -> str:
    """Returns a directory name derived from the command line, as many experiments share a ``default_root_dir``."""
    command = repr([os.path.basename(sys.argv[0]), *sys.argv[1:]])
    return f"{DIRECTORY}-{zlib.crc32(command.encode()):08x}"


def _misfit(trainer: Any) -> str:
    """Describes a trainer that `FitLoop` can't drive; empty if it can."""
    missing = inside.missing_name(trainer)
    return missing and f"Lightning {inside.package_of(trainer).__version__}, which has no {missing}"


def why_not(trainer: Any) -> str:
    """Why this trainer can't have snapshots; empty if it can."""
    if misfit := _misfit(trainer):
        return f"it uses {misfit}"
    strategy = trainer.strategy
    ranks = max(world_size(), int(os.environ.get("WORLD_SIZE", "1")))
    is_known = _is_a(strategy, *STRATEGIES) and not _is_a(strategy, "DeepSpeedStrategy")
    reasons = {
        f"it uses {type(strategy).__name__}": not is_known,
        f"it runs on {strategy.root_device.type}": strategy.root_device.type not in ("cpu", "cuda"),
        "its strategy spawns or forks the ranks: use strategy='ddp'": hasattr(strategy.launcher, "get_extra_results"),
        f"the trainer uses {trainer.world_size} of the job's {ranks} ranks": trainer.world_size < ranks,
        "training_step takes its batches from dataloader_iter": (
            "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters
        ),
        **{f"{name} {reason}": _has_callback(trainer, name) for name, reason in REFUSED.items()},
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _with_own_loading(trainer: Any) -> list[str]:
    """Returns the class names of the module and callbacks that define their own ``on_load_checkpoint``.

    That hook is not called when a snapshot is restored.
    """
    things = (trainer.lightning_module, *trainer.callbacks)
    return [type(thing).__name__ for thing in things if _has_hook(thing, "on_load_checkpoint", inherited=False)]


def _is_a(thing: object, *names: str) -> bool:
    return any(kind.__name__ in names for kind in type(thing).__mro__)


def _has_callback(trainer: Any, name: str) -> bool:
    return any(_is_a(callback, name) for callback in trainer.callbacks)


def _has_hook(thing: object, hook: str, *, inherited: bool = True) -> bool:
    """Whether ``thing`` implements ``hook``.

    Implementations in Lightning's or Seamark's own classes count only if ``inherited`` is True.
    """
    method = getattr(thing, hook, None)
    owner, module = getattr(method, "__qualname__", "").partition(".")[0], getattr(method, "__module__", "")
    if not module.startswith(("lightning.", "pytorch_lightning.", "seamark.")):
        return method is not None
    return inherited and owner not in ("Callback", "ModelHooks", "CheckpointHooks", "LightningDataModule")


class FitLoop:
    """Takes and restores snapshots during one ``trainer.fit`` call.

    Batches, RNG state and files match those of an uninterrupted run.

    Args:
        trainer: the trainer, with its module and process group set up, which is about to fit.
        adapter: has the state and the lifecycle.

    Attributes:
        is_on: whether the training has begun with snapshots.
    """

    def __init__(self, trainer: Any, adapter: TrainerAdapter) -> None:
        self._trainer, self._adapter = trainer, adapter
        self._lifecycle = adapter.lifecycle
        self._progress, self._loaders = inside.Progress(trainer), Loaders(trainer)
        self._has_state = adapter.run.has_state()
        self.is_on = False
        self._files = Files(trainer, adapter, continues=self._has_state or adapter.has_begun)
        self._batches: Iterator[Any] | None = None
        self._first_index = 0
        """The index of the epoch's first batch, above 0 if Lightning resumed from its own checkpoint."""
        self._first_progress: dict[str, Any] | None = None
        """The trainer's counters at that batch. A stream may take its seed from them."""
        self._saved: Mapping[str, Any] | None = None
        """The data that `_beside` stored with the restored state, until the loop reaches the saved position."""
        self._epoch_begin: dict[str, Any] = {}
        """The RNG state before the current epoch's start hooks ran."""
        self._stepped: list[Any] = []
        """The optimizers and LR schedulers at the start of training."""
        self._step_at_fetch: int | None = None
        """Lightning's ``global_step`` when the current batch was fetched, or None if there was no batch."""
        self._first_hyperparameters: dict[str, Any] = {}
        self._left_out: Any = None
        """The checkpoint that would have been loaded, if the saved state is used in its place."""

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """Installs the snapshot, log and checkpoint hooks in the trainer while the context is active."""
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        self._fetcher = _Fetcher(self._next_batch, has_indices=inside.fetches_indices(inside.package_of(trainer)))
        if inside.lacks_slurm_requeue(trainer):
            tell_user(
                "Lightning does not save and requeue at SIGUSR1 under seamark run, as under torchrun. To save before "
                "Slurm's time limit, use #SBATCH --signal=TERM@120 (docs/operate/slurm.md)"
            )
        with (
            wrapped(fit_loop, on_run_start=self._start, on_advance_start=self._start_epoch, on_run_end=self._end),
            wrapped(fit_loop.epoch_loop, advance=self._advance),
            wrapped(trainer.strategy, validation_step=self._validate, save_checkpoint=self._save),
            wrapped(trainer, save_checkpoint=self._check_and_save),
            inside.without_sigterm_handler(trainer),
            self._loaders.watched(),
            self._files.watched(has_state=self._has_state),
            inside.choosing_checkpoint(trainer, self._choose),
        ):
            try:
                yield
            finally:
                # This cycle of references would keep the model alive.
                del self._fetcher
                # They may save the state when the exception has left the training.
                for callback in trainer.checkpoint_callbacks if self._adapter.run.is_refused else ():
                    callback.on_exception = lambda *_: None

    def _choose(self, given: Any) -> Any:
        first = self._files.first_checkpoint(given)
        self._left_out = given if self._has_state else None
        if self._left_out and str(given) != str(first):
            self._adapter.recorded.given_checkpoint = os.fspath(given)
        run = current_run()
        if run and self._left_out:
            run.before_read(spelled(os.fspath(given)))
        return None if self._has_state else first

    def _save(self, save: Callable[..., None], *arguments: Any, **named: Any) -> None:
        with self._lifecycle.run.call.saving():
            save(*arguments, **named)

    # --- the loop ------------------------------------------------------------------------------------------

    def _start(self, on_train_start: Callable[[], None]) -> None:
        on_train_start()
        try:
            self._begin()
        except Unsupported as reason:
            self._lifecycle.give_up(str(reason))

    def _begin(self) -> None:
        trainer, adapter = self._trainer, self._adapter
        suspect_untested(self._untested())
        with refused_together():
            automatic = trainer.lightning_module.automatic_optimization
            # With manual optimization, global_step counts the step of each optimizer.
            step = trainer.global_step if automatic else inside.trained_batches(trainer)[0]
            objects, holders = self._objects(), self._holders()
        adapter.begin(self._name(), step, objects, holders, self._beside, loader=trainer.train_dataloader)
        if adapter.run.descent.is_replay and adapter.saved is None:
            self._files.start_over()
        elif self._left_out and adapter.saved is None:
            with explained():
                raise RunRefused(
                    f"the saved state can't be read: to continue from {self._left_out}, remove {adapter.directory}"
                )
        self.is_on, self._saved = True, adapter.saved
        self._stepped = [*trainer.optimizers, *map(_SCHEDULER, trainer.lr_scheduler_configs)]
        self._first_hyperparameters = self._hyperparameters()
        self._files.write()
        if self._saved is not None and (adapter.has_ended or adapter.is_between_epochs):
            self._load_final_state(self._saved)

    def _load_final_state(self, saved: Mapping[str, Any]) -> None:
        """Loads the state after the last step of this run, or of its parent, whose next epoch then follows."""
        adapter = self._adapter
        if adapter.is_between_epochs:
            self._loaders.make_again(saved["loaders"])
        self._load(is_last=True)
        # A later training may go on with the same loader.
        self._loaders.load_generators(saved["loaders"])
        # The code after the training logs its rows again, but a later training may have rows in the same table.
        is_last = isinstance(adapter.recorded, RecordedTraining) and adapter.recorded.is_last_saved
        if adapter.is_between_epochs or is_last:
            self._files.load(saved["files"])

    def _start_epoch(self, start: Callable[[], None]) -> None:
        trainer, saved = self._trainer, self._saved
        self._batches = None
        if self._adapter.has_ended:
            raise StopIteration
        if saved is None:
            if inside.reloads_loaders(trainer):
                with self._adapter.watching_weights(RELOAD):
                    trainer.fit_loop.setup_data()
            self._epoch_begin = get_random_numbers()
            with self._adapter.watching_weights(EPOCH_HOOKS):
                start()
            return
        # The hooks run again, because they may change what no snapshot has, such as the data. The rest is undone.
        things = (trainer.lightning_module, *(c for c in trainer.callbacks if not _is_a(c, *ONLY_SHOW)))
        has_hooks = any(_has_hook(thing, "on_train_epoch_start") for thing in things)
        if trainer.reload_dataloaders_every_n_epochs or has_hooks:
            self._load(is_last=False)
            self._adapter.begin_rerun(RELOAD)
        self._progress.load(saved["progress"])
        self._loaders.make_again(saved["loaders"])
        if has_hooks:
            self._adapter.begin_rerun(EPOCH_HOOKS)
        self._progress.load(saved["progress"])
        self._epoch_begin = saved["epoch_begin"]
        put_back_random_numbers(self._epoch_begin)
        with contextlib.ExitStack() as stack:
            for optimizer in trainer.optimizers:
                # It has the group already that a hook adds in this epoch.
                stack.enter_context(replaced(optimizer, add_param_group=lambda _: None))
            start()

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        if not self.is_on:
            advance(fetcher)
            return
        trainer = self._trainer
        self._fetcher.original = fetcher
        if self._saved is not None:
            # This loads the state, and some versions compute the batch's index before they fetch.
            self._fetcher.fetch_ahead()
        advance(self._fetcher)
        is_manual = not trainer.lightning_module.automatic_optimization
        before, self._step_at_fetch = self._step_at_fetch, None
        if before is not None and (trainer.global_step != before or is_manual):
            self._lifecycle.step_ended()
        else:
            self._lifecycle.run.call.ping()

    def skip_batches(self, count: int) -> None:
        """Loads and discards the first batches of the epoch, so that snapshots count them as completed."""
        self._first_index = 0
        self._batches = self._adapter.epoch(self._loaders.of_epoch(None), self._trainer.current_epoch)
        for _ in range(count):
            next(self._batches)

    def _next_batch(self) -> Any:
        """Returns the next batch, after loading any pending state and taking a snapshot if one is due."""
        trainer, adapter, saved = self._trainer, self._adapter, self._saved
        if self._batches is None and saved is None:
            self._first_index = inside.next_batch_index(trainer)
            self._first_progress = self._progress.packed()
            self._batches = adapter.epoch(self._loaders.of_epoch(None), trainer.current_epoch)
        elif saved is not None:
            self._first_index = rescaled(saved["first_index"], saved["batch size"], self._batch_size())
            self._first_progress = saved["first progress"]
            self._progress.load(self._first_progress or saved["progress"])
            self._batches = adapter.epoch(self._loaders.of_epoch(saved["loaders"]), trainer.current_epoch)
            self._progress.load(saved["progress"])
            # With another number of ranks or another batch size, this is not the saved count.
            done = self._first_index + adapter.passed_batches
            self._load(is_last=True)
            self._loaders.load_generators(saved["loaders"])
            self._files.load(saved["files"])
            if done != inside.next_batch_index(trainer):
                inside.set_trained_batches(trainer, done)
        assert self._batches is not None
        batch = next(self._batches)
        if saved is not None:
            inside.set_fetched(trainer, inside.next_batch_index(trainer) + 1)
        self._before_step()
        return batch

    def _before_step(self) -> None:
        trainer = self._trainer
        self._step_at_fetch = trainer.global_step
        # Optimizers and schedulers compare by identity.
        if self._stepped and self._stepped != [*trainer.optimizers, *map(_SCHEDULER, trainer.lr_scheduler_configs)]:
            self._stepped = []
            self._lifecycle.give_up("the script has replaced an optimizer or an LR scheduler")
        self._lifecycle.step_begins()

    def _validate(self, validation_step: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        if self.is_on:
            self._lifecycle.run.call.ping()
        return validation_step(*arguments, **named)

    def _check_and_save(self, save: Callable[..., None], *arguments: Any, **named: Any) -> None:
        self._lifecycle.checkpoint_begins()
        save(*arguments, **named)

    def _end(self, on_train_end: Callable[[], None]) -> None:
        # The final state is from before these hooks, so that they can run again as they did the first time.
        trainer = self._trainer
        has_all_epochs = not trainer.should_stop and not 0 <= trainer.max_steps <= trainer.global_step
        self._adapter.end(is_early=trainer.should_stop, is_between_epochs=has_all_epochs)
        on_train_end()

    # --- the state -----------------------------------------------------------------------------------------

    def _load(self, *, is_last: bool) -> None:
        assert self._saved is not None
        directories = [
            (callback, getattr(callback, "dirpath", None)) for callback in self._trainer.checkpoint_callbacks
        ]
        self._adapter.load(is_last=is_last)
        self._progress.load(self._saved["progress"])
        values, recorded = self._saved["hyperparameters"], self._adapter.recorded
        if recorded.is_edited:
            before, now = self._saved["first hyperparameters"], self._first_hyperparameters
            values = {name: value for name, value in values.items() if before.get(name) == now.get(name)}
        self._trainer.lightning_module.hparams.update(values)
        for callback, directory in directories if self._adapter.run.is_of_parent else ():
            callback.dirpath = directory
        if is_last:
            self._saved = None

    def _beside(self) -> dict[str, Any]:
        return {
            "progress": self._progress.packed(),
            "epoch_begin": self._epoch_begin,
            "loaders": self._loaders.packed(has_ended=self._adapter.has_ended),
            "hyperparameters": self._hyperparameters(),
            "first hyperparameters": self._first_hyperparameters,
            "files": self._files.packed(),
            "first_index": self._first_index,
            "first progress": self._first_progress,
            "batch size": self._batch_size(),
        }

    def _batch_size(self) -> int | None:
        return batch_size_of(self._trainer.train_dataloader)

    def _hyperparameters(self) -> dict[str, Any]:
        settings = self._trainer.lightning_module.hparams.items()
        return {name: value for name, value in settings if type(value) in (bool, int, float)}

    def _optimizers_and_schedules(self) -> list[Any]:
        return [
            *inside.optimizers_of(self._trainer),
            *(config.scheduler for config in self._trainer.lr_scheduler_configs),
        ]

    def _objects(self) -> dict[str, Any]:
        trainer = self._trainer
        # ModelCheckpoint.load_state_dict would forget the best checkpoint, so its attributes are saved.
        stateful = {
            f"state of {name}": Value(thing.state_dict, thing.load_state_dict)
            for name, thing in _by_class([*self._callbacks(), *filter(None, [trainer.datamodule])]).items()
            if _has_hook(thing, "state_dict", inherited=not _is_a(thing, "ModelCheckpoint", "BaseFinetuning"))
        }
        return {
            "model": trainer.lightning_module,
            **_by_class(self._optimizers_and_schedules()),
            "scaler": getattr(trainer.precision_plugin, "scaler", None),
            "logged metrics": Value(lambda: inside.logged_metrics(trainer), self._load_metrics),
            **stateful,
        }

    def _load_metrics(self, saved: Mapping[str, Any]) -> None:
        inside.restore_metrics(self._trainer, saved)
        reason = "this epoch's accumulated value is reset, because it is logged with a sync_dist_group"
        SUSPECTS.add_lost(saved["lost"], reason)

    def _callbacks(self) -> list[Any]:
        return [c for c in self._trainer.callbacks if not _is_a(c, *ONLY_SHOW, "AutoResume")]

    def _holders(self) -> dict[str, Holder]:
        trainer, holders = self._trainer, inside.holders_of(self._trainer)
        module, callbacks = trainer.lightning_module, [c for c in self._callbacks() if not _is_a(c, "Timer")]
        for name, thing in _by_class([module, *callbacks, *filter(None, [trainer.datamodule])]).items():
            attributes, never = vars(thing), set(inside.OF_PROCESS)
            # The samples would be a part of each snapshot.
            never |= {key for key, value in attributes.items() if isinstance(value, Dataset | DataLoader)}
            if thing is module:
                never |= inside.own_attributes_of_module(trainer)
            elif thing is trainer.datamodule:
                never |= {key for key, value in attributes.items() if type(value) not in SCALARS}
            # A new process does not load the checkpoint that has set them.
            hooks = ("on_load_checkpoint",) if thing is module else ("on_load_checkpoint", "state_dict")
            is_loaded = trainer.ckpt_path and any(_has_hook(thing, hook) for hook in hooks)
            holders[name] = Holder(thing, list(attributes) if is_loaded else ("dirpath",), never)
        return holders

    def _name(self) -> str:
        trainer, version = self._trainer, inside.package_of(self._trainer).__version__
        return f"{type(trainer).__name__} (Lightning {version}, {type(trainer.strategy).__name__})"

    def _untested(self) -> dict[str, object]:
        trainer = self._trainer
        strategy, precision = type(trainer.strategy).__name__, type(trainer.precision_plugin).__name__
        return {
            "this version of Lightning": not OLDEST <= major_minor(inside.package_of(trainer).__version__) <= NEWEST,
            strategy: strategy not in STRATEGIES,
            precision: precision.removesuffix("Plugin") not in PRECISIONS,
            "an on_load_checkpoint that does more than set attributes": _with_own_loading(trainer),
        }


def _by_class(things: list[Any]) -> dict[str, Any]:
    """Returns ``things`` keyed by class name. The second and later instances of a class get a numeric suffix."""
    counts, found = Counter[str](), {}
    for thing in things:
        counts[name := type(thing).__name__] += 1
        found[name if counts[name] == 1 else f"{name} {counts[name]}"] = thing
    return found


class _Fetcher:
    """A proxy for Lightning's data fetcher. ``advance`` uses only the batch of each fetched tuple."""

    def __init__(self, next_batch: Callable[[], Any], *, has_indices: bool) -> None:
        self.original: Any = None
        self._next_batch = next_batch
        self._has_indices = has_indices
        self._ahead: list[Any] = []

    def fetch_ahead(self) -> None:
        self._ahead.append(self._next_batch())

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __next__(self) -> Any:
        batch = self._ahead.pop() if self._ahead else self._next_batch()
        return (batch, 0, 0) if self._has_indices else batch
