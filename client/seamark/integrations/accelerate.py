"""Live state for a training loop with Accelerate.

    from seamark.integrations.accelerate import live_state

    @seamark.Wrapper()
    def main(call: seamark.CallWrapper) -> None:
        accelerator = Accelerator()
        live = live_state(accelerator, call, build, "ckpt")
        model, optimizer, schedule = accelerator.prepare(live.model, live.optimizer, live.schedule)
        for step in live.steps(1000):
            accelerator.backward(loss(model, step))
            live.commit(optimizer.step, schedule.step, optimizer.zero_grad)

The prepared optimizer and LR scheduler work as usual, so the results match those of the script without Seamark.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from seamark.inprocess.call_wrapper import CallWrapper
from seamark.live.live import Live

SCALER = "accelerator.scaler"
"""The name of the accelerator's GradScaler in the state."""


def live_state(
    accelerator: Any, call: CallWrapper, build: Callable[[], Mapping[str, Any]], directory: str = "", **options: Any
) -> Live:
    """Calls `CallWrapper.live`, adding the accelerator's GradScaler to the state and moving models to its device.

    Args:
        accelerator: an ``accelerate.Accelerator`` created inside the wrapped function.
        call: the `CallWrapper` passed to the wrapped function.
        build: returns the stateful objects by name. Pass them to ``accelerator.prepare`` after this call.
        directory: the checkpoint directory. If empty, no checkpoints are written.
        options: keyword arguments for ``call.live``, such as ``every`` and ``seed``.

    Returns:
        The `Live` object that holds the state.
    """

    def build_for_accelerator() -> Mapping[str, Any]:
        objects = build()
        if not isinstance(objects, Mapping):
            return objects  # type: ignore[unreachable] # call.live says what is wrong with it.
        for thing in objects.values():
            if isinstance(thing, nn.Module) and accelerator.device_placement:
                thing.to(accelerator.device)
        return objects if accelerator.scaler is None else {**objects, SCALER: accelerator.scaler}

    live = call.live(build_for_accelerator, directory, **options)
    # After a fault the accelerator is new, but a process that has lived through it has the objects of the old one.
    accelerator.scaler = live.state.objects.get(SCALER)
    for _, model in live.state.models():
        # Otherwise each restart would add a layer of autocast to the model, or prepare() would leave out DDP.
        accelerator.unwrap_model(model, keep_fp32_wrapper=False)
        vars(model).pop("_is_accelerate_prepared", None)
    return live
