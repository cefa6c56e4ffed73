"""Checks the simulation itself, without Seamark: ./run 2 torchrun --standalone --nproc-per-node 2 check.py"""

import os
import threading
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)


def passed(what: str) -> None:
    if rank == 0:
        print("ok:", what, flush=True)


def raises(text: str, function) -> bool:
    try:
        function()
    except RuntimeError as error:
        return text in str(error)
    return False


def trained(device: str, shards: bool) -> torch.Tensor:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(9, 8), nn.LayerNorm(8), nn.Linear(8, 8), nn.GELU(), nn.Linear(8, 9)).to(device)
    if shards:
        mesh = init_device_mesh(device, (2,))
        for layer in (model[0], model[2], model[4]):  # Several groups: their collectives overlap on two streams.
            fully_shard(layer, mesh=mesh)
        forward = fully_shard(model, mesh=mesh)
    else:
        forward = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(10):
        data = torch.randint(9, (16,), generator=torch.Generator().manual_seed(2 * step + rank)).to(device)
        nn.functional.cross_entropy(forward(data), data).backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat([getattr(one, "full_tensor", one.detach)().cpu().flatten() for one in model.parameters()])


def collectives(device: str) -> list[list[float]]:
    """What this rank gets from each kind of collective."""
    own = torch.tensor([1.0, 2.0], device=device) + 10 * rank
    results = []
    for operation in (dist.ReduceOp.SUM, dist.ReduceOp.PRODUCT, dist.ReduceOp.MIN, dist.ReduceOp.MAX):
        for dtype in (torch.float32, torch.float16, torch.int64):
            results.append(own.to(dtype, copy=True))
            dist.all_reduce(results[-1], operation)
    reduced, broadcast, exchanged, received = (own.clone() for _ in range(4))
    part, gathered = own.new_empty(1), [own.clone(), own.clone()]
    dist.reduce(reduced, 1)
    dist.broadcast(broadcast, 1)
    dist.all_to_all_single(exchanged, own)
    dist.reduce_scatter(part, list(own.split(1)))
    dist.all_gather(gathered, own)
    if rank == 0:
        dist.send(own, 1)
    else:
        dist.recv(received, 0)
        results.append(reduced)
    return [one.tolist() for one in (*results, broadcast, exchanged, part, *gathered, received)]


ones = torch.ones(4, device="cuda")
assert (ones + 1).tolist() == [2] * 4
assert ones.device.index == rank
with torch.inference_mode():
    assert (ones + 1).mul_(2).tolist() == [4] * 4
assert raises("same device", lambda: ones + torch.ones(4))
assert raises("out of memory", lambda: torch.empty(1 << 40, device="cuda"))
passed("copies, operators, device checks, the allocator's limit")

if not (child := os.fork()):
    os._exit(raises("forked subprocess", lambda: torch.ones(1, device="cuda")))
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
passed("no CUDA after a fork")

dist.init_process_group("cpu:gloo,cuda:nccl")
for shards in (False, True):
    difference = (trained("cuda", shards) - trained("cpu", shards)).abs().max().item()
    assert difference < 1e-6
    passed(f"{'FSDP2' if shards else 'DDP'} differs from the processor by {difference}")

assert collectives("cuda") == collectives("cpu")
passed("each kind of collective gives the result of Gloo")

group = dist.new_group(backend="nccl")
dist.all_reduce(ones, group=group)
assert ones.tolist() == [2] * 4
if rank == 0:
    began, tens = time.monotonic(), 5 * ones
    dist.all_reduce(tens, group=group)
    later = tens + 0
    assert not torch.cuda.current_stream().query()
    aborting = threading.Timer(1.0, group.abort)
    aborting.start()
    passed(f"a collective without its peer hung, and its abort left {later.tolist()} without an error")
    assert time.monotonic() - began > 1.0
    aborting.join()
dist.barrier()
dist.destroy_process_group()

torch.zeros(1, device="cuda")[torch.tensor([5], device="cuda")]
assert raises("device-side assert", torch.cuda.synchronize)
assert raises("device-side assert", lambda: ones + 1)
passed("a failed kernel loses the context")
