"""Rejects Accelerate loops whose result would differ under Seamark."""

from __future__ import annotations

import torch

from seamark._base.exceptions import RestartAbort
from seamark._state.training_state import TrainingState
from seamark._torch.modules import scaler_stages
from seamark._worker.calls import frameworks

PORT = (
    "get the state from seamark.integrations.accelerate.live_state(accelerator, call, build, ...), pass the "
    "optimizer and the LR scheduler to accelerator.prepare(), and commit the prepared ones (docs/frameworks.md)"
)
SHARDING = ("FSDP", "DEEPSPEED", "MEGATRON_LM")
"""With these values of ``distributed_type``, ``prepare`` replaces the parameters."""


class WrongAccelerateLoop(RestartAbort, RuntimeError):
    """Aborts a job whose Accelerate loop would otherwise succeed with a wrong result."""


class AccelerateRules:
    """Checks each commit while an ``Accelerator`` exists.

    Attributes:
        settings: Accelerate's settings at the last commit.
    """

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self.settings: frameworks.Settings = {}
        self._optimizer_steps = 0
        self._stages: list[tuple[torch.amp.GradScaler, object]] = []

    def before_commit(self, step: int) -> None:
        """Ends the job if the updates would not do what they do without Seamark, or if a fault would undo them."""
        self.settings = frameworks.accelerate_settings()
        if not (accelerator := self.settings.get("AcceleratorState")):
            return
        if (kind := accelerator["distributed_type"].value) in SHARDING and not self._state.is_sharded:
            raise WrongAccelerateLoop(
                f"Accelerate's {kind} replaces the parameters that build() has returned, so a failure would lose the "
                "trained weights: turn it off. Live state works with DDP, and with torch's fully_shard in build()"
            )
        if not self.settings["GradientState"].get("sync_gradients", True):
            raise WrongAccelerateLoop(
                f"step {step} ends while accelerator.accumulate() is accumulating gradients, which a failure would "
                "delete: take batches in one step until accelerator.sync_gradients is true, and then call "
                "live.commit()"
            )
        objects = self._state.objects.values()
        self._optimizer_steps = self._state.optimizer_steps
        scalers = (thing for thing in objects if isinstance(thing, torch.amp.GradScaler))
        self._stages = [(scaler, scaler_stages(scaler)) for scaler in scalers]

    def after_commit(self, step: int) -> None:
        """Ends the job, before anything is saved, if an optimizer has stepped without a GradScaler of the state."""
        accelerator = self.settings.get("AcceleratorState", {})
        if accelerator.get("_mixed_precision") != "fp16" or accelerator["device"].type == "cpu":
            return
        # GradScaler.update() replaces the record of its stages. A scaler that is turned off has none.
        updated = any(stages is None or stages is not scaler_stages(scaler) for scaler, stages in self._stages)
        if self._state.optimizer_steps != self._optimizer_steps and not updated:
            raise WrongAccelerateLoop(
                f"with fp16, accelerator.backward() scales the gradients, but the optimizer of step {step} has not "
                f"used a GradScaler that survives a failure: {PORT}"
            )
