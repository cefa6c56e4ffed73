"""For each configuration of DeepSpeed, a new engine gets the state of another, and has to go on as that one does.

deepspeed_engines.py [offload]: offloading needs a compiler for DeepSpeedCPUAdam.
"""

import copy
import os
import sys
import types
from contextlib import nullcontext

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.ops.adam import DeepSpeedCPUAdam
from torch import nn

from seamark._auto.adapters.attaching import Unsupported
from seamark._auto.adapters.attributes import Holder
from seamark._auto.deepspeed import engine as deepspeed_engine
from seamark._state.state_dicts import copied
from seamark._state.tracked_state import TrackedState
from seamark._state.trained import stable_entries
from seamark._storage.export import SavedModel
from seamark.inprocess.exceptions import RestartAbort

ON_GPU = torch.cuda.is_available()
BF16 = {"bf16": {"enabled": True}}
FP16 = {"fp16": {"enabled": True, "initial_scale_power": 17, "loss_scale_window": 1, "hysteresis": 2}}
SCHEDULE = {"scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.05, "warmup_num_steps": 9}}}
OFFLOAD = {"offload_optimizer": {"device": "cpu", "pin_memory": False}}
STEPS, FAULT = 12, 7


class Centered(nn.Module):
    """It has a buffer that differs by rank."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(7))

    def forward(self, batch):
        self.mean.lerp_(batch.detach().mean(0).to(self.mean.dtype), 0.5)
        return batch - self.mean.to(batch.dtype)


def make(stage, settings=None, zero=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), Centered(), nn.Linear(7, 7), nn.Tanh(), nn.Linear(7, 3))
    model[0].requires_grad_(False)
    sizes = {"reduce_bucket_size": 100, "allgather_bucket_size": 100, "stage3_prefetch_bucket_size": 100}
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": 2,
        "optimizer": {"type": "AdamW", "params": {"lr": 0.05, "torch_adam": "offload_optimizer" not in (zero or {})}},
        "zero_optimization": {"stage": stage, "stage3_param_persistence_threshold": 10, **sizes, **(zero or {})},
        **(settings or {}),
    }
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    return deepspeed.initialize(model=model, model_parameters=trained, config=copy.deepcopy(config))[0]


def tracked(engine, holders=None):
    state = deepspeed_engine.state_of(engine, None, holders or {}, [engine.module[0].weight])
    return TrackedState(state.objects, dict, state.left_out)


def train(engine, steps):
    """Returns all that a trainer would log."""
    log = []
    for step in steps:
        for part in range(2):
            torch.manual_seed(100 * step + 10 * part + dist.get_rank())
            loss = engine(torch.randn(4, 5).to(engine.device, engine.module[0].bias.dtype)).float().square().mean()
            engine.backward(loss)
            engine.step()
        norm = engine.get_global_grad_norm()
        log.append(
            repr((loss.item(), norm and float(norm), engine.get_lr(), engine.global_steps, engine.skipped_steps))
        )
    return log


def compare(*configuration):
    engine = make(*configuration)
    objects = tracked(engine)
    train(engine, range(FAULT))
    saved = copied(objects.packed())
    expected = train(engine, range(FAULT, STEPS))
    second = make(*configuration)
    continued = tracked(second)
    continued.check_fit(saved, "memory")
    continued.load(saved, "memory")
    assert train(second, range(FAULT, STEPS)) == expected, configuration
    ends = [copied(state.packed()["optimizer"]) for state in (objects, continued)]
    for name in ("weights", "masters"):
        torch.testing.assert_close(ends[0][name], ends[1][name], rtol=0, atol=0)
    assert (0 < engine.skipped_steps < STEPS - 2) == engine.fp16_enabled(), engine.skipped_steps
    assert "optimizer" in stable_entries(objects.state)
    assert not any(deepspeed_engine.untested(engine).values())
    check_export(engine, copied(objects.packed()))
    return saved


def check_export(engine, state):
    """The ranks' partitions give the weights that DeepSpeed gathers, except for the frozen one."""
    states = [None] * dist.get_world_size()
    dist.all_gather_object(states, state)
    saved = SavedModel(types.SimpleNamespace(states=states, reading=nullcontext), "model")
    assert saved.outline.left_out == 1
    with deepspeed.zero.GatheredParameters(list(engine.module.parameters())):
        for name, weight in list(engine.module.named_parameters())[1:]:
            exported = saved.joined(name, lambda found: torch.empty(found.shape, dtype=found.pieces[0][1].dtype))
            assert torch.equal(exported, weight.cpu()), name


def compare_powers(trained, *, has_stepped):
    """DeepSpeedCPUAdam goes on with the same powers of its betas, beside a weight that gets no gradient."""

    def make_optimizer():
        weights = [nn.Parameter(torch.ones(64)) for _ in range(trained + 1)]
        optimizer = DeepSpeedCPUAdam(weights, lr=0.5)
        return weights[:trained], optimizer, deepspeed_engine.powers_of(optimizer)

    def run(weights, optimizer, steps):
        for step in steps:
            # As with a schedule of the momentum.
            optimizer.param_groups[0]["betas"] = (0.9, 0.999) if step < 3 else (0.95, 0.9995)
            for weight in weights:
                weight.data.zero_()
                weight.grad = torch.linspace(-1, step, 64)
            optimizer.step()
            yield [weight.tolist() for weight in weights]

    for fault in (1, 4, 5, 20):
        weights, optimizer, powers = make_optimizer()
        list(run(weights, optimizer, range(fault)))
        saved = copy.deepcopy(optimizer.state_dict())
        course = powers.course
        expected = list(run(weights, optimizer, range(fault, fault + 3)))
        if not has_stepped:
            weights, optimizer, powers = make_optimizer()
        optimizer.load_state_dict(saved)
        powers.repeat(*course)
        assert list(run(weights, optimizer, range(fault, fault + 3))) == expected, (trained, has_stepped, fault)


def refusal(action):
    try:
        action()
    except (Unsupported, RestartAbort) as error:
        return str(error)
    return ""


deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
deepspeed.init_distributed("nccl" if ON_GPU else "gloo")
for stage in (1, 2, 3):
    for precision in (BF16, FP16) if ON_GPU else ({},):
        saved = compare(stage, precision | SCHEDULE)
if ON_GPU:
    compare(1, BF16 | {"data_types": {"grad_accum_dtype": "fp32"}})
if "offload" in sys.argv:
    compare(2, BF16 if ON_GPU else {}, OFFLOAD)
    compare(3, BF16 if ON_GPU else {}, OFFLOAD | {"offload_param": OFFLOAD["offload_optimizer"]})
    for trained in (1, 2):
        compare_powers(trained, has_stepped=False)
        compare_powers(trained, has_stepped=True)

assert "stage was 3, and is 2 now" in refusal(lambda: tracked(make(2, SCHEDULE)).load(saved, "memory"))
assert "without ZeRO" in refusal(lambda: tracked(make(0)))
engine = make(3)
callback = type("Callback", (), {})()
callback.teacher = make(3).module
assert "has sharded callback.teacher" in refusal(lambda: tracked(engine, {"callback": Holder(callback)}))
print(f"rank {os.environ['RANK']} has compared all")
dist.destroy_process_group()
