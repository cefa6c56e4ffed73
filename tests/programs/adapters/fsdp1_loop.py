"""``fsdp1_loop.py full|hybrid flat|original float32|bfloat16``: a custom loop with FSDP1. Hybrid needs four ranks."""

import sys

import torch
from small_training import EPOCHS, Net, evaluate, finish, make_loader, make_optimizer
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, ShardingStrategy

sharding, parameters, precision = sys.argv[1:]
torch.distributed.init_process_group("gloo")
options = {"device_id": torch.device("cpu"), "use_orig_params": parameters == "original"}
if sharding == "hybrid":
    options["sharding_strategy"] = ShardingStrategy.HYBRID_SHARD
    options["device_mesh"] = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
if precision == "bfloat16":
    options["mixed_precision"] = MixedPrecision(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
net = Net()
# The last layer belongs to the root, whose whole weights FSDP1 keeps after an evaluation.
net.layers[0] = FullyShardedDataParallel(net.layers[0], **options)
model = FullyShardedDataParallel(net, **options)
loader, (optimizer, scheduler), history = make_loader(), make_optimizer(model), [evaluate(model)]
for epoch in range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for rows in loader:
        model(rows)["loss"].backward()
        model.clip_grad_norm_(1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    history.append(evaluate(model))
finish(model, history)
torch.distributed.destroy_process_group()
