"""``without_a_part.py PART SCRIPT``: runs a script of this folder, and on rank 1 drops one part of each restore.

The model gets a variable on which its loss depends.
"""

import gc
import os
import runpy
import sys

import small_training
import torch

from seamark._engine import pending_state
from seamark._state.loaders.batches import Epoch
from seamark._state.training_state import TrainingState
from seamark._state.variables.reader import VariableReader

PART, SCRIPT = sys.argv[1:]
forward, load_object, go_before_last = small_training.Net.forward, TrainingState._load_object, Epoch.go_before_last
load = pending_state.PendingState.load


def forward_with_warm_up(self, rows):
    self.calls = getattr(self, "calls", 0) + self.training
    return {"loss": forward(self, rows)["loss"] * min(1.0, self.calls / 20)}


def load_other_objects(self, name, *more, **named):
    if not isinstance(self._stateful[name], torch.optim.Optimizer):
        load_object(self, name, *more, **named)


def load_and_reset_schedulers(self, *more):
    # A trainer's scheduler is one of its objects, and that of a custom loop is a variable.
    load(self, *more)
    for thing in gc.get_objects():
        if issubclass(type(thing), torch.optim.lr_scheduler.LRScheduler):
            thing.last_epoch, thing._step_count = 0, 1


def go_to_start_of_epoch(self, position, *more):
    return go_before_last(self, position._replace(taken=1, digests={}, draws={}), *more)


small_training.Net.forward = forward_with_warm_up
small_training.Net.get_extra_state = lambda _: torch.zeros(1)
if os.environ["RANK"] == "1":
    if PART == "RNG":
        pending_state.put_back_random_numbers = lambda _: None
    elif PART == "position":
        Epoch.go_before_last = go_to_start_of_epoch
    elif PART == "variable":
        VariableReader.apply = lambda *_, **__: None
    elif PART == "scheduler":
        pending_state.PendingState.load = load_and_reset_schedulers
    elif PART == "optimizer":
        TrainingState._load_object = load_other_objects
runpy.run_path(SCRIPT, run_name="__main__")
