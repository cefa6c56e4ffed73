"""Locates a trainer's components in each torchtitan version. Only this module uses their attribute names.

All names are looked up before the training begins, so that one which has changed can't end a job later.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
import torchtitan
from torchtitan.trainer import Trainer

from seamark._base.patching import replaced
from seamark._state.stateful import Value

TESTED = ("0.3.0", "0.4.0")
VERSION = getattr(torchtitan, "__version__", "of an unknown version")
IN_CHECKPOINTS = ("model", "optimizer", "lr_scheduler", "dataloader", "train_state", "ema")
"""The states that torchtitan gives to its checkpointer. A subclass may add others."""
OF_ONE_PROCESS = {"engine": ("profiler", "loss", "loss_metrics"), "validator": ("_run_eval",)}
"""For each holder, the process-local attributes that torchtitan 0.4 sets during training.

They are not saved, because a restarted process sets them before it reads them.
"""
PARALLELISMS = {
    "dp_shard": "FSDP2",
    "dp_replicate": "replicas",
    "tp": "tensor parallelism",
    "pp": "pipeline parallelism",
    "cp": "context parallelism",
    "ep": "expert parallelism",
}
NOT_TESTED = ("dp_replicate", "cp", "ep")


class Method(NamedTuple):
    """A torchtitan method to wrap with a hook, given by its owner and its name."""

    owner: Any
    name: str


class Checkpoints:
    """Wraps the checkpointer of a torchtitan trainer that has checkpointing enabled.

    Args:
        checkpointer: torchtitan's checkpointer.
        section: the name of the checkpointer's section in the configuration.

    Attributes:
        added_states: the extra states that a trainer subclass has registered with the checkpointer, by name.
    """

    def __init__(self, checkpointer: Any, section: str) -> None:
        self._checkpointer, self.setting = checkpointer, f"{section}.async_mode"
        self.save = _method(checkpointer, "save")
        self.is_due: Callable[[int, bool], bool] = checkpointer._should_save
        self.newest_step: Callable[[], int] = checkpointer._find_load_step
        self._has_seed = functools.partial(torchtitan.tools.filesystem.isdir, checkpointer._create_checkpoint_id(0))
        self.added_states = {name: state for name, state in checkpointer.states.items() if name not in IN_CHECKPOINTS}
        self.is_writing()
        for function, arguments in ((checkpointer.save, (1, True)), (self.is_due, (1, True)), (self.newest_step, ())):
            try:
                inspect.signature(function).bind(*arguments)
            except TypeError as error:
                raise TypeError(f"{getattr(function, '__name__', function)} has other parameters: {error}") from error

    def as_before_training(self) -> AbstractContextManager[None]:
        """Returns a context in which the checkpointer finds only its seed checkpoint, which is that of step 0."""
        step = 0 if self._has_seed() else -1
        return replaced(self._checkpointer, _find_load_step=lambda *_, **__: step)

    def is_writing(self) -> bool:
        """Whether a checkpoint is being written in the background."""
        write = self._checkpointer.save_future
        return bool(write) and not write.done()


class Parts:
    """Version-independent access to the components of one torchtitan trainer.

    Raises AttributeError or TypeError if a component differs from the tested versions.

    Attributes:
        step: returns the number of finished steps.
        load: loads the trainer's own checkpoint.
        captured_update: replays the optimizers' step as a CUDA graph, in which none of their hooks runs.
        averages: each returns a table with averages of the weights. The load of a checkpoint replaces these tables.
        holders: the objects whose attributes a subclass may change, by name.
        managed: attribute values of the holders that are saved in another way, or are process-local.
        untested: for each untested feature, whether this trainer uses it.
    """

    def __init__(self, trainer: Trainer) -> None:
        config = trainer.config
        self.directory: str = config.dump_folder
        self.goes_on, self.train_step = _method(trainer, "should_continue_training"), _method(trainer, "train_step")
        self.loader = trainer.dataloader
        self.position = Value(self.loader.state_dict, self.loader.load_state_dict)
        self.holders: dict[str, Any] = {"trainer": trainer}
        self.managed: list[object] = [self.loader, trainer.metrics_processor]
        self.untested = {
            "this version of torchtitan": VERSION not in TESTED,
            type(trainer).__name__: type(trainer) is not Trainer and type(trainer).__module__.startswith("torchtitan."),
            "CUDA graphs": not config.training.disable_cuda_graphs,
            "CPU offloading": config.training.enable_cpu_offload,
        }
        self.averages: list[Callable[[], dict[Any, Any]]] = []
        self.checkpoints: Checkpoints | None = None
        self.captured_update: Method | None = None
        self.validate: Method | None = None
        if hasattr(Trainer, "engine_cls"):
            self._read_0_4(trainer, trainer.engine, config)
        else:
            self._read_0_3(trainer, config)

    def _read_0_3(self, trainer: Trainer, config: Any) -> None:
        self.step: Callable[[], int] = _reader(trainer, "step")
        self.load = _method(trainer.checkpointer, "load")
        self.communication: str = config.comm.mode
        self.managed.append(trainer.checkpointer)
        if config.checkpoint.enable:
            self.checkpoints = Checkpoints(trainer.checkpointer, "checkpoint")
        if config.validator.enable:
            self._read_validator(trainer.validator)
        self.untested["torch.compile"] = config.compile.enable
        self._read_loader(config.dataloader, "HuggingFaceTextDataLoader", "infinite")
        self._read_state(trainer, trainer, trainer.parallel_dims)

    def _read_0_4(self, trainer: Trainer, engine: Any, config: Any) -> None:
        self.step = _reader(engine, "num_completed_steps")
        self.load = _method(engine, "load_checkpoint")
        self.communication = config.comm.backend
        self.holders["engine"] = engine
        if config.checkpointer is not None:
            self.checkpoints = Checkpoints(engine.checkpointer, "checkpointer")
            self.managed.append(engine.checkpointer)
        if config.validator is not None:
            self._read_validator(trainer.validator)
        if config.optim.enable_cuda_graph:
            self.captured_update = _method(engine, "optim_step")
        if (ema := engine.optim.ema) is not None:
            self.averages = [_reader(optimizer, "state") for optimizer in ema.optimizers]
            self.managed.append(ema)
        self.untested["torch.compile"] = bool(config.model.local_compile_regions)
        self.untested["quantized weights"] = engine.has_quantization
        self.untested["sdc_replayer"] = config.sdc_replayer is not None
        self._read_loader(config.dataloader, "GrainDataLoader", "repeat")
        self._read_state(engine, engine.optim, engine.parallelism_context)

    def _read_validator(self, validator: Any) -> None:
        self.holders["validator"], self.validate = validator, _method(validator, "validate")

    def _read_loader(self, config: Any, tested: str, repeats: str) -> None:
        name = type(self.loader).__name__
        self.untested |= {name: name != tested, "a finite dataset": name == tested and not getattr(config, repeats)}

    def _read_state(self, engine: Any, optim: Any, degrees: Any) -> None:
        self.device: torch.device = engine.device
        self.counters = Value(engine.state_dict, engine.load_state_dict)
        self.models: list[torch.nn.Module] = list(engine.model_parts)
        # The container is left out, because its first state_dict lets the optimizers make a step.
        self.optimizers: list[torch.optim.Optimizer] = list(optim.optimizers.optimizers)
        self.schedules: list[Any] = list(optim.lr_schedulers.schedulers)
        self.managed += [optim.optimizers, optim.lr_schedulers, *self.models, *self.optimizers, *self.schedules]
        used = [axis for axis in PARALLELISMS if getattr(degrees, axis) > 1]
        self.parallelisms = [PARALLELISMS[axis] for axis in used]
        self.untested |= {PARALLELISMS[axis]: axis in used for axis in NOT_TESTED}
        self.untested |= {type(one).__name__: not isinstance(one, torch.optim.Adam) for one in self.optimizers}


def _method(owner: object, name: str) -> Method:
    getattr(owner, name)
    return Method(owner, name)


def _reader(owner: object, name: str) -> Callable[[], Any]:
    getattr(owner, name)
    return lambda: getattr(owner, name)
