"""``torchao_loop.py adamw8bit|float8``: 8-bit AdamW and a frozen int8 layer, or emulated float8 under FSDP2."""

import json
import sys
from pathlib import Path

import torch
from small_training import EPOCHS, RANK, Net, evaluate, make_loader, make_optimizer
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchao import float8
from torchao.optim import AdamW8bit
from torchao.quantization import Int8WeightOnlyConfig, quantize_

# torchao's optimizers would compile for a minute in each process.
torch.compile = lambda function, **_: function
torch.distributed.init_process_group("gloo")
is_float8 = sys.argv[1] == "float8"
net = Net()
net.layers = nn.Sequential(
    nn.Linear(8, 64), nn.Linear(64, 64), nn.Tanh(), nn.Dropout(0.2), nn.Linear(64, 64), nn.Linear(64, 2)
)
if is_float8:
    config = float8.Float8LinearConfig(emulate=True, enable_fsdp_float8_all_gather=True)
    float8.convert_to_float8_training(net, config=config, module_filter_fn=lambda _, name: name[-1] in "14")
    model = fully_shard(net, mesh=init_device_mesh("cpu", (torch.distributed.get_world_size(),)))
    optimizer, scheduler = make_optimizer(model)
else:
    model = nn.parallel.DistributedDataParallel(net)
    # DDP can't broadcast a quantized weight, so the frozen layer stays outside of it.
    base = nn.Sequential(nn.Linear(8, 8)).requires_grad_(False)
    quantize_(base, Int8WeightOnlyConfig())
    optimizer = AdamW8bit(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)
loader, history = make_loader(), []
for epoch in range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for rows in loader:
        model(rows if is_float8 else base(rows))["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if is_float8:
            float8.precompute_float8_dynamic_scale_for_fsdp(model)
    # Scripts often keep such a dict in a variable.
    checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    history.append(evaluate(model))
Path(f"result-{RANK}.json").write_text(json.dumps({"history": history, "saved": sorted(checkpoint)}))
torch.distributed.destroy_process_group()
