"""LocalSGD (https://arxiv.org/abs/1805.09767): replica groups train locally and periodically average parameters."""

from __future__ import annotations

import torch
from torch import nn

from seamark.torchft.diloco import DiLoCo as DiLoCo
from seamark.torchft.inner_steps import InnerSteps
from seamark.torchft.manager import Manager
from seamark.torchft.shards import local


class LocalSGD(InnerSteps):
    """Averages the parameters after every ``sync_every`` steps of the optimizer::

        with LocalSGD(manager, model, optimizer, sync_every=10):
            for batch in batches:
                optimizer.zero_grad()
                loss(model, batch).backward()
                optimizer.step()

    Each average is one step of the manager. If it is not committed, the replica group keeps its own parameters.
    """

    def __init__(self, manager: Manager, model: nn.Module, optimizer: torch.optim.Optimizer, sync_every: int) -> None:
        if sync_every < 1:
            raise ValueError(f"sync_every is {sync_every}: it has to be 1 or more")
        super().__init__(manager, optimizer)
        self._model = model
        self._sync_every = sync_every
        self._steps = 0

    def after_step(self) -> None:
        """Counts an optimizer step, and averages the parameters every ``sync_every`` steps."""
        self._steps += 1
        if self._steps >= self._sync_every:
            self.sync()

    def sync(self) -> None:
        """Average the parameters now."""
        self._steps = 0
        self._manager.start_quorum()
        averages = [local(weight).clone() for weight in self._model.parameters()]
        for work in [self._manager.allreduce(average) for average in averages]:
            work.wait()
        if self._manager.should_commit():
            with torch.no_grad():
                for parameter, average in zip(self._model.parameters(), averages, strict=True):
                    local(parameter).copy_(average)
