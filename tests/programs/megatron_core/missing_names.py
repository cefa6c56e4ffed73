"""Trains with a loop of its own and with ``track``, while Seamark can't see one name of Megatron after the other.

Megatron's own code needs these names, so each is missing only for the code of Seamark.
"""

import contextlib
import sys

import tiny_gpt as gpt
import torch.distributed as dist
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
from megatron.core.distributed.param_and_grad_buffer import _ParamAndGradBucketGroup
from megatron.core.tensor_parallel import random

import seamark

random.__class__ = type("Module", (type(random),), {})
OWNERS = (type(random), DistributedDataParallel, DistributedDataParallelConfig, _ParamAndGradBucketGroup)


@contextlib.contextmanager
def without(missing):
    def look_up(thing, name):
        if name == missing and sys._getframe(1).f_globals["__name__"].startswith("seamark."):
            raise AttributeError(f"{type(thing).__name__} has no {name}")
        return object.__getattribute__(thing, name)

    for owner in OWNERS:
        owner.__getattribute__ = look_up
    yield
    for owner in OWNERS:
        del owner.__getattribute__


def train(*, tracks):
    chunks, optimizer, schedule = gpt.build()
    steps = seamark.track(None, model=chunks, optimizer=optimizer, schedule=schedule).steps if tracks else range
    for step in steps(2):
        gpt.train_step(chunks, optimizer, schedule, step * gpt.samples_of_a_step())
    return gpt.digest(chunks)


names, results = sys.argv[1:], set()
sys.argv[1:] = ["overlap"]
gpt.join_ranks()
for tracks in (False, True):
    for name in [None, *names]:
        with without(name):
            results.add(train(tracks=tracks))

sys.modules["megatron.core"].__version__ = "0.99.0"
sys.modules["megatron.training"] = type(sys)("megatron.training")
results.add(train(tracks=True))
assert len(results) == 1, results
dist.destroy_process_group()
