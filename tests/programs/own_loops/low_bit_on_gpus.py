"""``low_bit_on_gpus.py adamw8bit|paged``: DDP with torchao's 8-bit AdamW, or with a stand-in for a paged optimizer."""

import ctypes
import os
import sys

import torch
from torch import nn


class PagedMomentum(torch.optim.Optimizer):
    """As in bitsandbytes, its state claims to be on the CPU. As under WSL 2, the CPU can't read it."""

    is_paged = True

    def __init__(self, weights, lr):
        super().__init__(weights, {"lr": lr})

    def check_overrides(self):
        pass

    def init_state(self, _group, weight, *_):
        # The memory is out of Python's sight, and is never freed.
        address = torch.cuda.caching_allocator_alloc(weight.nbytes)
        paged = torch.frombuffer((ctypes.c_byte * weight.nbytes).from_address(address), dtype=weight.dtype)
        paged.is_paged = True
        paged.page_deviceid = weight.device.index
        self.state[weight]["state1"] = paged
        self.velocity_of(weight).zero_()

    def velocity_of(self, weight):
        address = self.state[weight]["state1"].data_ptr()
        memory = torch._C._construct_storage_from_data_pointer(address, weight.device, weight.nbytes)
        return weight.new_empty(0).set_(memory).view_as(weight)

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in group["params"]:
                if not self.state[weight]:
                    self.init_state(group, weight)
                assert self.state[weight]["state1"].is_paged
                weight.sub_(self.velocity_of(weight).mul_(0.9).add_(weight.grad), alpha=group["lr"])
        torch.cuda.synchronize()


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(8, 64), nn.Linear(64, 64), nn.Tanh(), nn.Dropout(0.2), nn.Linear(64, 2))
model = nn.parallel.DistributedDataParallel(layers.cuda())
if sys.argv[1] == "paged":
    optimizer = PagedMomentum(model.parameters(), 0.01)
else:
    from torchao.optim import AdamW8bit

    if "SIMULATED_GPUS" in os.environ:
        # They can't run Triton.
        torch.compile = lambda function, **_: function
    optimizer = AdamW8bit(model.parameters(), 0.01)
torch.manual_seed(torch.distributed.get_rank())
for _step in range(16):
    rows = torch.randn(4, 8, device="cuda")
    nn.functional.mse_loss(model(rows), rows[:, :2]).backward()
    optimizer.step()
    optimizer.zero_grad()
if sys.argv[1] == "adamw8bit":
    assert type(optimizer.state[layers[1].weight]["exp_avg"]).__name__ == "OptimState8bit"
torch.distributed.destroy_process_group()
