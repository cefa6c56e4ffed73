"""Seamark reads the buckets of DistributedDataParallel between steps, when a GPU may be full."""

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from seamark._torch.ddp import gradient_buckets


class Allocations(TorchDispatchMode):
    nbytes = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        self.nbytes += 0 if func.is_view else result.nbytes
        return result


def test_reading_the_buckets_allocates_nothing(mesh):
    ddp = DistributedDataParallel(nn.Sequential(*(nn.Linear(512, 512) for _ in range(4))))
    with Allocations() as allocations:
        buckets = gradient_buckets(ddp)
    assert allocations.nbytes == 0
    assert sorted(id(weight) for bucket in buckets for weight in bucket) == sorted(map(id, ddp.parameters()))
