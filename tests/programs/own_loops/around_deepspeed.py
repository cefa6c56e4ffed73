"""``around_deepspeed.py zeroN [OPTION...]``: a custom loop around ``deepspeed.initialize``, unaware of Seamark.

The options are the keys of SETTINGS, and the words that the script looks for in OPTIONS.
"""

import contextlib
import hashlib
import json
import os
import sys

import deepspeed
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

OPTIONS = sys.argv[1:]
SETTINGS = {
    "bf16": {"bf16": {"enabled": True}},
    # The scale grows so fast that the gradients overflow again and again.
    "fp16": {"fp16": {"enabled": True, "initial_scale_power": 18, "loss_scale_window": 2, "hysteresis": 2}},
    "fp32-gradients": {"data_types": {"grad_accum_dtype": "fp32"}},
    "configured": {
        "optimizer": {"type": "AdamW", "params": {"lr": 0.02, "torch_adam": "offload" not in OPTIONS}},
        "scheduler": {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 4, "total_num_steps": 30}},
    },
}
zero = {"stage": int(OPTIONS[0][-1]), "stage3_param_persistence_threshold": 10, "sub_group_size": 60}
zero |= dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size", "stage3_prefetch_bucket_size"), 100)
if "offload" in OPTIONS:
    zero |= {"offload_optimizer": {"device": "cpu", "pin_memory": False}}
# An epoch has an odd number of batches, so gradients accumulate across its end.
config = {"train_micro_batch_size_per_gpu": 2, "gradient_accumulation_steps": 2, "gradient_clipping": 1.0}
config |= {"zero_optimization": zero}
for option in OPTIONS:
    config |= SETTINGS.get(option, {})


def make_model():
    model = nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 9), nn.Dropout(0.2), nn.Tanh(), nn.Linear(9, 1))
    model[0].requires_grad_(False)
    return model


def loss_of(model, batch):
    batch = batch.to(device, dtype)
    return (model(batch)[:, 0] - batch.sum(1)).float().square().mean()


@contextlib.contextmanager
def gathered(weights, **options):
    # Of several all-gathers, some releases wait only for the last, and Gloo may finish that one first.
    with contextlib.ExitStack() as stack:
        for weight in weights:
            stack.enter_context(deepspeed.zero.GatheredParameters(weight, **options))
        yield


def whole_weights(model):
    with gathered(model.parameters()):
        return torch.cat([weight.detach().float().flatten().cpu() for weight in model.parameters()])


deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would need a compiler
# DeepSpeed's loader has workers. With another method, each would run this whole script.
torch.multiprocessing.set_start_method("fork", force=True)
deepspeed.init_distributed("nccl" if torch.cuda.is_available() else "gloo")
torch.manual_seed(0)
rows, model = torch.randn(14 * dist.get_world_size(), 5), make_model()
groups = [{"params": list(model[1].parameters())}, {"params": list(model[4].parameters()), "weight_decay": 0.0}]
if "pipeline" in OPTIONS:
    model = deepspeed.PipelineModule(list(model), num_stages=1, loss_fn=nn.MSELoss())
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups), config=config)
    for _ in range(3):
        engine.train_batch(zip(rows.split(2), rows[:, :1].split(2), strict=True))
    sys.exit()
loader = DataLoader(rows, 2, sampler=(sampler := DistributedSampler(rows)))
if "configured" in OPTIONS:
    with open(config_file := f"deepspeed-{dist.get_rank()}.json", "w") as file:
        json.dump(config, file)
    engine, optimizer, loader, scheduler = deepspeed.initialize(
        model=model,
        model_parameters=groups,
        training_data=torch.utils.data.Subset(rows, range(len(rows))),
        config=config_file,
    )
    sampler = loader.data_sampler
else:
    optimizer = torch.optim.AdamW(groups, 0.02)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    if "accelerate" in OPTIONS:
        from accelerate import Accelerator, DeepSpeedPlugin

        accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(config), gradient_accumulation_steps=2)
        loader = DataLoader(rows, 2, shuffle=True)
        engine, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    else:
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)
device, dtype = engine.device, model[0].bias.dtype
average = None
if "average" in OPTIONS:
    without_optimizer = {key: value for key, value in config.items() if key not in SETTINGS["configured"]}
    average, *_ = deepspeed.initialize(model=make_model(), config=without_optimizer)
history = []


def train_on(batch):
    if "accelerate" in OPTIONS:
        with accelerator.accumulate(engine):
            accelerator.backward(loss := loss_of(engine, batch))
            optimizer.step()
            scheduler.step()
    else:
        engine.backward(loss := loss_of(engine, batch))
        engine.step()
    history.append((loss.item(), engine.get_lr(), engine.global_steps, engine.skipped_steps))


def update_average():
    for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
        with gathered([mean, weight], modifier_rank=0):
            mean.data.lerp_(weight.data, 0.5)


for epoch in range(4):
    sampler.set_epoch(epoch)
    engine.train()
    if "next" in OPTIONS:
        batches = iter(loader)
        for _ in range(len(loader)):
            train_on(next(batches))
    else:
        for _, batch in enumerate(loader):
            train_on(batch)
    if "two-loops" in OPTIONS:
        for batch in rows[:12].split(2):
            train_on(batch)
    engine.eval()
    with torch.no_grad():
        history.append(loss_of(engine, rows).item())
        if average is not None:
            update_average()
            history.append(loss_of(average, rows).item())
    engine.save_checkpoint("saved", client_state={"epoch": epoch})

weights, checkpoints = whole_weights(model), {}
dist.barrier()
for tag in sorted(name for name in os.listdir("saved") if name.startswith("global_step")):
    _, state = engine.load_checkpoint("saved", tag)
    checkpoints[tag] = state["epoch"], hashlib.sha256(whole_weights(model).numpy()).hexdigest()
results = [None] * dist.get_world_size()
dist.all_gather_object(results, {"weights": weights.tolist(), "history": history, "checkpoints": checkpoints})
if dist.get_rank() == 0:
    with open("result.json", "w") as file:
        json.dump(results, file)
dist.destroy_process_group()
