"""The metrics of one rank in the middle of an epoch, which a checkpoint of Lightning leaves out.

ReduceLROnPlateau, EarlyStopping and ModelCheckpoint decide by them. They are tensors and plain data, so that a
checkpoint with them loads with ``weights_only=True``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from lightning_utilities.core.apply_func import apply_to_collection
from torchmetrics import Metric

OPTIONS = (
    "fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx", "metric_attribute"
)  # fmt: skip
"""What ``self.log`` was called with. Lightning refuses a later call with other values."""


def metrics_of(trainer: Any) -> dict[str, Any]:
    """The last value of each metric, the sums of the present epoch, and the states of the model's torchmetrics."""
    sums = [
        {
            "options": {name: getattr(one.meta, name) for name in OPTIONS}
            | {
                "reduce_fx": one.meta.reduce_fx.__name__,
                "sync_dist": one.meta.sync.should,
                "rank_zero_only": one.meta.sync.rank_zero_only,
            },
            "state": _state(one),
        }
        for one in trainer.fit_loop.epoch_loop._results.values()
        # A process group of the script can't be saved.
        if one.meta.on_epoch and not one.has_reset and one.meta.sync.group is None
    ]
    modules = {name: _state(one) for name, one in _torchmetrics(trainer)}
    return _on("cpu", {"last": dict(trainer._logger_connector._callback_metrics), "sums": sums, "modules": modules})


def restore_metrics(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Put back what `metrics_of` has returned."""
    device = trainer.strategy.root_device
    saved = _on(device, saved)
    modules = dict(_torchmetrics(trainer))
    results = trainer.fit_loop.epoch_loop._results
    # It may have those of an earlier training of this trainer.
    results.clear()
    for one in saved["sums"]:
        options = one["options"]
        value = modules.get(options["metric_attribute"], torch.zeros((), device=device))
        # Otherwise this call would communicate, which a rank that has logged other names does not expect.
        quiet = options | {"on_step": False}
        results.log(value=value, batch_size=1, sync_dist_fn=trainer.strategy.reduce, **quiet)
        result = results[f"{options['fx']}.{options['name']}"]
        result.meta.on_step = options["on_step"]
        _restore(result, one["state"])
    for name in modules.keys() & saved["modules"].keys():
        _restore(modules[name], saved["modules"][name])
    trainer._logger_connector._callback_metrics.update(saved["last"])
    # In what it takes for the first batch of an epoch, Lightning would set the sums to zero.
    trainer._logger_connector._first_loop_iter = False


def _torchmetrics(trainer: Any) -> Iterator[tuple[str, Metric]]:
    return ((name, one) for name, one in trainer.lightning_module.named_modules() if isinstance(one, Metric))


def _state(metric: Metric) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}


def _restore(metric: Metric, state: Mapping[str, Any]) -> None:
    for name, value in state.items():
        setattr(metric, name, value)


def _on(device: torch.device | str, data: Mapping[str, Any]) -> dict[str, Any]:
    moved: dict[str, Any] = apply_to_collection(data, torch.Tensor, lambda one: one.detach().to(device))
    return moved
