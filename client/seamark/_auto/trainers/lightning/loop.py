"""Accesses the counters, metrics and loaders of Lightning's loop. Only this module uses Lightning's private names.

It does not import Lightning, because a trainer may come from ``lightning.pytorch`` or ``pytorch_lightning``.
"""

from __future__ import annotations

import builtins
import contextlib
import dataclasses
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
from lightning_utilities.core.apply_func import apply_to_collection
from torchmetrics import Metric

from seamark._auto.adapters import attaching
from seamark._auto.adapters.attributes import Holder
from seamark._base.patching import patch, replaced, wrapped
from seamark._monitor import slurm

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
VALUES = (
    "should_stop",
    "fit_loop._restarting",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop.val_loop._has_run",
    "fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch",
    "_checkpoint_connector._ckpt_path",
    "_logger_connector._current_fx",
)
"""The trainer attributes that, together with the progress counters, define the loop's position."""
OPTIONAL_VALUES = ("_logger_connector._first_loop_iter",)
"""Further such attributes, which older versions compute from the batch's index."""
LAST_METRICS = {"last": "_callback_metrics", "logged": "_logged_metrics", "shown": "_progress_bar_metrics"}
RESULT = "trainer.connectors.logger_connector.result._ResultMetric"
NEEDED = (
    *VALUES,
    *(f"_logger_connector.{name}" for name in LAST_METRICS.values()),
    *(f"fit_loop.{name}" for name in ("setup_data", "on_run_start", "on_advance_start", "on_run_end")),
    *(f"fit_loop.epoch_loop.{name}" for name in ("advance", "batch_progress", "_results", "val_loop._combined_loader")),
    "fit_loop._combined_loader",
    "fit_loop._should_reload_train_dl",
    "fit_loop._data_fetcher",
    "fit_loop.epoch_loop.val_loop._seen_batches_per_dataloader",
    "_checkpoint_connector._restore_modules_and_callbacks",
    "_accelerator_connector",
    "_signal_connector._original_handlers",
    "_signal_connector.register_signal_handlers",
    *(f"fetcher.{name}" for name in ("fetched", "done")),
    "package.loggers.csv_logs.ExperimentWriter",
    *(f"package.loggers.CSVLogger.{name}" for name in ("_experiment", "_version")),
    *(f"package.{RESULT}.{name}" for name in ("_forward_cache", "_defaults", "_update_count")),
    "package.overrides.distributed._DatasetSamplerWrapper._sampler",
    "package.core.optimizer._MockOptimizer",
)
"""The attribute paths that must exist, relative to a trainer, a new data fetcher or Lightning's package."""
OPTIONS = (
    "fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx", "metric_attribute"
)  # fmt: skip
"""The arguments of ``self.log`` that are saved with a metric. Lightning rejects a later call with other values."""
OF_PROCESS = (
    "_last_time_checked",
    "_last_val_time",
    "_train_start_time",
    "stopping_reason",
    "file_exists",
    "_fs",
    "_hparams",
)
"""Trainer and callback attributes that are not saved, because they are process-local or covered by ``state_dict``."""


def package_of(trainer: Any) -> Any:
    """Returns the Lightning package, one of `PACKAGES`, that ``trainer`` comes from."""
    return next(sys.modules[name] for name in PACKAGES if isinstance(trainer, _trainer_of(name) or ()))


def _trainer_of(package: str) -> Any:
    return getattr(sys.modules.get(f"{package}.trainer.trainer"), "Trainer", None)


def missing_name(trainer: Any) -> str:
    """Returns the first required private name that this Lightning version lacks, or an empty string."""
    package = package_of(trainer)
    fetcher = getattr(getattr(package.loops, "fetchers", None), "_PrefetchDataFetcher", object)()
    root = SimpleNamespace(**vars(trainer), package=package, fetcher=fetcher)
    return attaching.missing_name(root, NEEDED)


def modules_of_loop(trainer: Any) -> list[ModuleType]:
    """Returns the modules that run the trainer's epochs and steps."""
    return [sys.modules[type(loop).__module__] for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop)]


# --- hooks -------------------------------------------------------------------------------------------------


def around_each_fit(block: Callable[[Any], AbstractContextManager[None]]) -> None:
    """Patches the imported ``Trainer`` classes to fit inside ``with block(trainer)``, in the process that trains."""
    for kind in filter(None, map(_trainer_of, PACKAGES)):
        _patch_run(kind, block)


@functools.cache
def _patch_run(kind: Any, block: Callable[[Any], AbstractContextManager[None]]) -> None:
    original = kind._run

    def run(trainer: Any, *arguments: Any, **named: Any) -> Any:
        with block(trainer) if trainer.state.fn == "fit" else contextlib.nullcontext():
            return original(trainer, *arguments, **named)

    patch(kind, "_run", run)


def choosing_checkpoint(trainer: Any, choose: Callable[[Any], Any]) -> AbstractContextManager[None]:
    """In this block the trainer loads ``choose(path)`` in place of the checkpoint that it was given."""

    def restore(original: Callable[..., None], path: Any = None, *more: Any, **named: Any) -> None:
        original(choose(path), *more, **named)

    return wrapped(trainer._checkpoint_connector, _restore_modules_and_callbacks=restore)


def without_sigterm_handler(trainer: Any) -> AbstractContextManager[None]:
    """Returns a context that keeps Lightning's SIGTERM handler uninstalled.

    That handler runs a collective on a single rank, at an arbitrary point, and ends the process with exit code 0.
    """

    def register(original: Callable[[], None]) -> None:
        original()
        before = trainer._signal_connector._original_handlers.get(signal.SIGTERM)
        if before is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, before)

    return wrapped(trainer._signal_connector, register_signal_handlers=register)


def lacks_slurm_requeue(trainer: Any) -> bool:
    """Whether Lightning, in a batch job's srun task, takes the launcher for torchrun and so ignores SIGUSR1."""
    environment = getattr(trainer._accelerator_connector, "cluster_environment", None)
    is_batch_task = slurm.is_task(os.environ) and "SLURM_PTY_PORT" not in os.environ
    is_handled = callable(signal.getsignal(signal.SIGUSR1))
    return is_batch_task and type(environment).__name__ == "TorchElasticEnvironment" and not is_handled


def loading_all_of(trainer: Any, path: str, loaded: Callable[[dict[str, Any]], None]) -> AbstractContextManager[None]:
    """In this block the checkpoint ``path`` may have any pickled object, and ``loaded`` gets its contents."""

    def load(original: Callable[..., dict[str, Any]], checkpoint_path: Any, **named: Any) -> dict[str, Any]:
        if os.fspath(checkpoint_path) != path:
            return original(checkpoint_path, **named)
        if named.get("weights_only", False) is None:
            # By default torch refuses hyperparameters that are not plain data, such as a path or a class.
            named["weights_only"] = False
        checkpoint = original(checkpoint_path, **named)
        loaded(checkpoint)
        return checkpoint

    return wrapped(trainer.strategy, load_checkpoint=load)


@contextlib.contextmanager
def second_half_first(trainer: Any, saved: Mapping[str, Any]) -> Iterator[None]:
    """Resumes from a checkpoint that the function ``fit`` has written just before ``on_advance_end``.

    The first ``advance`` trains on no batch, and only restores the saved metrics and loop flags.
    """
    loop = trainer.fit_loop.epoch_loop
    with contextlib.ExitStack() as until_first:

        def advance(_: Any) -> None:
            until_first.close()
            # While these say that it restarts, Lightning leaves out a step of ReduceLROnPlateau.
            trainer.fit_loop._restarting, loop.val_loop.restarting = saved["restarting"], False
            restore_loop(trainer, saved)
            # In what it takes for the first batch of an epoch, Lightning would set the sums to zero.
            trainer._logger_connector._first_loop_iter = False

        if saved and not 0 <= loop.max_steps < trainer.global_step:
            # After an earlier training of this trainer, the epoch would count as validated.
            loop.val_loop._has_run = False
            until_first.enter_context(replaced(loop, advance=advance))
            if loop.max_steps == trainer.global_step:
                # Otherwise the loop would not begin, and the last validation would be left out.
                until_first.enter_context(replaced(loop, max_steps=loop.max_steps + 1))
        yield


def restore_loop(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Restores the metrics and the request to stop, which ``fit`` adds to Lightning's checkpoints."""
    trainer.should_stop = saved["should_stop"]
    restore_metrics(trainer, saved["metrics"][trainer.global_rank % len(saved["metrics"])])


# --- where the loop is -------------------------------------------------------------------------------------


class Progress:
    """Saves and restores the progress counters of a trainer's loops.

    Lightning's own loading is not used, because it guesses in which hook the counters were saved.
    """

    def __init__(self, trainer: Any) -> None:
        self._validation = trainer.fit_loop.epoch_loop.val_loop
        self._places = dict(_counters(trainer.fit_loop, "fit_loop"))
        for path in (*VALUES, *OPTIONAL_VALUES):
            *owners, name = path.split(".")
            owner = functools.reduce(getattr, owners, trainer)
            if hasattr(owner, name):
                self._places[path] = owner, name

    def packed(self) -> dict[str, Any]:
        """Returns the progress counters as plain data."""
        values = {path: getattr(*place) for path, place in self._places.items()}
        checkpoint = values["_checkpoint_connector._ckpt_path"]
        validated = dict(self._validation._seen_batches_per_dataloader)
        return values | {"_checkpoint_connector._ckpt_path": checkpoint and str(checkpoint), "validated": validated}

    def load(self, packed: Mapping[str, Any]) -> None:
        """Restores the progress counters from a result of `packed`."""
        for path in self._places.keys() & packed.keys():
            setattr(*self._places[path], packed[path])
        self._validation._seen_batches_per_dataloader.clear()
        self._validation._seen_batches_per_dataloader.update(packed["validated"])


def _counters(owner: Any, path: str) -> Iterator[tuple[str, tuple[Any, str]]]:
    for name, value in vars(owner).items():
        if (dataclasses.is_dataclass(value) and hasattr(value, "reset")) or hasattr(type(value), "restarting"):
            yield from _counters(value, f"{path}.{name}")
        elif dataclasses.is_dataclass(owner):
            yield f"{path}.{name}", (owner, name)


def trained_batches(trainer: Any) -> tuple[int, int]:
    """Returns the number of batches trained in total and in the current epoch.

    Lightning's own count is correct in every checkpoint, even one written by another callback.
    """
    progress = trainer.fit_loop.epoch_loop.batch_progress
    return progress.total.processed, 0 if progress.is_last_batch else progress.current.processed


def set_trained_batches(trainer: Any, in_epoch: int) -> None:
    """Sets the current epoch's batch counters, so that the next batch has the index ``in_epoch``."""
    counts = vars(trainer.fit_loop.epoch_loop.batch_progress.current)
    counts.update(dict.fromkeys(counts, in_epoch))


def next_batch_index(trainer: Any) -> int:
    """The ``batch_idx`` of the batch that is about to be loaded."""
    return int(trainer.fit_loop.epoch_loop.batch_progress.current.ready)


def holders_of(trainer: Any) -> dict[str, Holder]:
    """The trainer's settings that callbacks may change, and its custom loggers."""
    fit_loop, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    # If Lightning is in a checkout, its own objects would be taken for those of the script.
    own = [name for name, value in vars(trainer).items() if type(value).__module__.startswith(PACKAGES)]
    loggers = custom_loggers(trainer)
    # The objects in a list are saved like variables, with those that they create at their first use.
    of_loggers = {"logging": Holder(SimpleNamespace(loggers=loggers))} if loggers else {}
    return of_loggers | {
        "trainer": Holder(trainer, never=(*OF_PROCESS, *own, "_loggers", "profiler", "datamodule")),
        "trainer.fit_loop": Holder(fit_loop, never=vars(fit_loop).keys() - {"min_epochs", "max_epochs"}),
        "trainer.fit_loop.epoch_loop": Holder(loop, never=vars(loop).keys() - {"min_steps", "max_steps"}),
    }


def optimizers_of(trainer: Any) -> list[Any]:
    """Returns the trainer's optimizers, except the placeholder that Lightning creates for a module without any."""
    return [optimizer for optimizer in trainer.optimizers if type(optimizer).__name__ != "_MockOptimizer"]


def own_attributes_of_module(trainer: Any) -> set[str]:
    """Returns the names of the LightningModule attributes that Lightning and torch manage.

    They include ``forward``, which is set in every step under FSDP1.
    """
    return {*vars(package_of(trainer).LightningModule()), "_hparams_initial", "forward"}


# --- loaders -----------------------------------------------------------------------------------------------


def fetcher_of(trainer: Any) -> Any:
    """Returns the trainer's data fetcher, which holds its loaders and is replaced when they are reloaded."""
    return trainer.fit_loop._data_fetcher


def set_fetched(trainer: Any, count: int) -> None:
    """Tells the fetcher how many batches of the epoch are taken, so that it knows the last one."""
    fetcher = fetcher_of(trainer)
    if (length := length_of_epoch(trainer)) is not None:
        fetcher.fetched, fetcher.done = count, count >= length


def length_of_epoch(trainer: Any) -> int | None:
    """Returns the number of batches in the training loaders. If that is None, the fetcher loads one batch ahead."""
    try:
        return len(combined_loader_of(trainer.fit_loop))
    except (TypeError, NotImplementedError):
        return None


@functools.cache
def fetches_indices(package: Any) -> bool:
    """Whether a data fetcher yields each batch in a tuple, together with its index and that of its loader."""
    return type(next(iter(package.utilities.CombinedLoader(range(1))))) is tuple


def loops_with_loaders(trainer: Any) -> dict[str, Any]:
    """Returns the training and validation loops by name. Their ``setup_data`` gets the loaders from the script."""
    return {"training": trainer.fit_loop, "validation": trainer.fit_loop.epoch_loop.val_loop}


def iterator_inside(combined_loader: Any) -> object | None:
    """Returns the iterator of the first of the loaders, or None if this version of Lightning keeps it elsewhere."""
    iterators = getattr(getattr(combined_loader, "_iterator", None), "iterators", ())
    return iterators[0] if iterators else None


def combined_loader_of(loop: Any) -> Any:
    """Returns the ``CombinedLoader`` of a training or validation loop, or None before its data is set up."""
    return loop._combined_loader


def reloads_loaders(trainer: Any) -> bool:
    """Whether the epoch that is about to start gets new training loaders."""
    return trainer.fit_loop._combined_loader is None or bool(trainer.fit_loop._should_reload_train_dl)


def make_loaders(trainer: Any, loop: Any, epoch: int) -> None:
    """Makes a training or validation loop recreate its loaders as it did in ``epoch``."""
    with replaced(trainer.fit_loop.epoch_progress.current, processed=epoch, completed=epoch):
        loop._combined_loader, trainer.validating = None, loop is not trainer.fit_loop
        loop.setup_data()
        trainer.training = True


def sampler_inside(wrapper: Any) -> Any:
    """Returns the script's sampler if ``wrapper`` is Lightning's distributed wrapper around it, otherwise None."""
    return getattr(getattr(wrapper, "dataset", None), "_sampler", None)


def states_in(checkpoint: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """The states of the loaders in a checkpoint of Lightning."""
    found: list[Mapping[str, Any]] = checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader", [])
    return found


# --- loggers -----------------------------------------------------------------------------------------------


def custom_loggers(trainer: Any) -> list[Any]:
    """Returns the loggers that derive from none of Lightning's own, and so may keep their history in memory."""
    base = package_of(trainer).loggers.Logger

    def is_builtin(kind: type) -> bool:
        return kind not in base.__mro__ and kind.__module__.startswith(("lightning.", "pytorch_lightning."))

    return [logger for logger in trainer.loggers if not any(map(is_builtin, type(logger).__mro__))]


def set_version(logger: Any, version: int) -> None:
    """Has a logger write to ``version_N``, unless it has begun to write elsewhere."""
    if getattr(logger, "_experiment", True) is None:
        logger._version = version


def has_writer(logger: Any) -> bool:
    """Returns whether a CSVLogger has opened its table in this process, and so will not delete it again."""
    return logger._experiment is not None


def open_without_deleting(trainer: Any, logger: Any) -> Any:
    """Returns a CSVLogger's writer, without letting it delete the rows that earlier processes wrote."""
    kind = package_of(trainer).loggers.csv_logs.ExperimentWriter
    with replaced(kind, _check_log_dir_exists=lambda _: None):
        return logger.experiment


# --- metrics -----------------------------------------------------------------------------------------------


def logged_metrics(trainer: Any) -> dict[str, Any]:
    """Returns each metric's last value and the current epoch's accumulators, as uncopied tensors and plain data.

    Lightning's checkpoints omit these values, but ReduceLROnPlateau, EarlyStopping and ModelCheckpoint depend on them.
    """
    results = [result for result in trainer.fit_loop.epoch_loop._results.values() if not result.has_reset]
    # A process group of the script can't be saved.
    sums = [_packed_result(result) for result in results if result.meta.sync.group is None]
    lost = [result.meta.name for result in results if result.meta.sync.group is not None and result.meta.on_epoch]
    last = {key: dict(getattr(trainer._logger_connector, name)) for key, name in LAST_METRICS.items()}
    return {**last, "sums": sums, "lost": lost}


def _packed_result(result: Any) -> dict[str, Any]:
    meta = result.meta
    options = {name: getattr(meta, name) for name in OPTIONS}
    options |= {
        "reduce_fx": meta.reduce_fx.__name__,
        "sync_dist": meta.sync.should,
        "rank_zero_only": meta.sync.rank_zero_only,
    }
    state = _state(result) | {"_forward_cache": result._forward_cache}
    return {"options": options, "state": state, "is_builtin": meta.reduce_fx in (sum, min, max)}


def metrics_of(trainer: Any) -> dict[str, Any]:
    """`logged_metrics` and the states of the model's torchmetrics, in the host's memory."""
    return _on("cpu", {**logged_metrics(trainer), "modules": {name: _state(m) for name, m in _torchmetrics(trainer)}})


def restore_metrics(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Puts back what `metrics_of` or `logged_metrics` has returned."""
    device = trainer.strategy.root_device
    saved = _on(device, saved)
    modules = dict(_torchmetrics(trainer))
    results = trainer.fit_loop.epoch_loop._results
    # Drop the metrics left by an earlier fit().
    results.clear()
    for entry in saved["sums"]:
        options = entry["options"]
        value = modules.get(options["metric_attribute"], torch.zeros((), device=device))
        # Otherwise this call would communicate, which a rank that has logged other names does not expect.
        quiet = options | {"on_step": False, "on_epoch": True}
        if entry.get("is_builtin"):
            quiet["reduce_fx"] = getattr(builtins, options["reduce_fx"])
        results.log(value=value, batch_size=1, sync_dist_fn=trainer.strategy.reduce, **quiet)
        result = results[f"{options['fx']}.{options['name']}"]
        result.meta.on_step, result.meta.on_epoch = options["on_step"], options["on_epoch"]
        _restore(result, entry["state"])
    for name in modules.keys() & saved.get("modules", {}).keys():
        _restore(modules[name], saved["modules"][name])
    for key, name in LAST_METRICS.items():
        setattr(trainer._logger_connector, name, dict(saved.get(key, {})))


def _torchmetrics(trainer: Any) -> Iterator[tuple[str, Metric]]:
    return ((name, module) for name, module in trainer.lightning_module.named_modules() if isinstance(module, Metric))


def _state(metric: Metric) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}


def _restore(metric: Metric, state: Mapping[str, Any]) -> None:
    for name, value in state.items():
        setattr(metric, name, value)


def _on(device: torch.device | str, data: Mapping[str, Any]) -> dict[str, Any]:
    moved: dict[str, Any] = apply_to_collection(data, torch.Tensor, lambda tensor: tensor.detach().to(device))
    return moved
