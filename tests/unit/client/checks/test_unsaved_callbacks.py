"""A training that continues names what the script's callbacks and modules have collected without saving it."""

from __future__ import annotations

import torch
from torch import nn

from seamark._checks.callbacks import name_unsaved


class Prints:
    def __init__(self):
        self.every = 10

    def on_step_end(self, control):
        control.should_log = True


class Counts(Prints):
    def on_step_end(self, control):
        self.every += 1


class Averages(Prints):
    def __init__(self):
        self.shadow = nn.Linear(1, 1)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.best = 1.0
        self.register_buffer("mean", torch.zeros(1))

    @torch.no_grad()
    def validation_step(self, loss):
        self.best, self.mean = min(self.best, loss), self.mean + loss


def test_only_callbacks_and_modules_with_changing_state_are_reported(caplog) -> None:
    name_unsaved([Prints(), nn.Linear(1, 1)], "save it", nn.Linear(1, 1))
    assert not caplog.text
    name_unsaved([Prints(), Counts(), Averages()], "save it", Model())
    assert "the checkpoint has no state of Counts, Averages, Model.best, so" in caplog.text
