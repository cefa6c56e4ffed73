"""``new_objects.py DIRECTORY KIND...``: for each kind, new objects go on from a saved step with the same bits."""

import shutil
import sys
from pathlib import Path

import pytest
import tiny_gpt as gpt
import torch.distributed as dist

import seamark
from seamark._state.schema import metadata
from seamark._state.tracked_state import TrackedState
from seamark._state.training_state import TrainingState
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables


def train(directory, steps):
    chunks, optimizer, schedule = gpt.build()
    consumed, losses = 0, gpt.evaluate(chunks)
    gpt.set_hooks(chunks, on=False)
    state = directory and seamark.track(directory, model=chunks, optimizer=optimizer, schedule=schedule)
    first = state.step if state else 0
    for step in state.steps(steps) if state else range(steps):
        losses += gpt.train_step(chunks, optimizer, schedule, consumed)
        consumed += gpt.samples_of_a_step()
        if step == 0:
            gpt.set_hooks(chunks, on=True)
    return first, (consumed, losses, optimizer.get_loss_scale().item(), gpt.digest(chunks))


def check_what_is_left_out():
    chunks, optimizer, schedule = gpt.build()
    for thing in (optimizer, schedule):
        with pytest.raises(TypeError, match=r"use seamark\.track"):
            TrainingState({"thing": thing})
    state = TrackedState({"model": chunks, "optimizer": optimizer}, dict)
    state.keep_variables(
        Variables(Baseline(Scopes(has_loop=False), {"model": chunks, "optimizer": optimizer}, state.has_whole))
    )
    gpt.passes(chunks, 0, forward_only=False)
    assert state.gradients.are_hidden
    optimizer.step()
    assert not state.gradients.are_hidden
    # Neither Megatron's buffers nor the optimizer's views of the weights are in a snapshot a second time.
    assert not metadata(state.for_snapshot())["variables"]["tensors"]


home, kinds = Path(sys.argv[1]), sys.argv[2:]
sys.argv[1:] = []
gpt.join_ranks()
check_what_is_left_out()
for kind in kinds:
    sys.argv[1:] = kind.split()
    gpt.divide_ranks()
    _, expected = train(None, 7)
    train(home / kind, 4)
    if dist.get_rank() == 0:
        # A second training in the same directory would begin again.
        shutil.copytree(home / kind, home / f"{kind} again")
    dist.barrier()
    found = train(home / f"{kind} again", 7)
    assert found == (4, expected), (kind, found, expected)
    print(f"equal: {kind}", flush=True)
dist.destroy_process_group()
