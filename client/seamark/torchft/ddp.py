"""Data parallel training over replica groups: the manager averages the gradients during the backward pass."""

# Without `from __future__ import annotations`: torch checks the types in the signature of a communication hook.

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as _DistributedDataParallel

from seamark.manager import ManagedWork, Manager


class DistributedDataParallel(_DistributedDataParallel):  # type: ignore[misc] # torch has no type for it
    """A ``DistributedDataParallel`` that averages gradients across the participating replica groups.

    The manager makes the parameters equal in its first step. Buffers, such as the statistics of BatchNorm, stay local
    to each replica group.

    Args:
        manager: the manager of this replica group.
        module: the model. If it is sharded (FSDP, tensor parallelism), use ``Manager.allreduce`` instead.
        options: the other arguments of torch's module.
    """

    def __init__(self, manager: Manager, module: nn.Module, **options: Any) -> None:
        options |= {
            "process_group": _ReplicaGroups(manager),
            "init_sync": False,
            # Otherwise torch sorts the gradients again after the first step. A replica group that comes later would
            # sort them at another step than the others.
            "find_unused_parameters": True,
        }
        super().__init__(module, **options)
        self.broadcast_buffers = False
        self.register_comm_hook(manager, _average)


def _average(manager: Manager, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return manager.allreduce(bucket.buffer()).get_future()


class _Work(dist.Work):  # type: ignore[misc] # torch has no type for it
    def __init__(self, work: ManagedWork) -> None:
        super().__init__()
        self._work = work

    def wait(self, timeout: object = None) -> bool:
        return self._work.wait()

    def get_future(self) -> torch.futures.Future[Any]:
        return self._work.get_future()


class _ReplicaGroups(dist.ProcessGroup):  # type: ignore[misc] # torch has no type for it
    """A stand-in process group for DDP, which has one rank and sums across all replica groups.

    DDP uses the sum to find out which parameters have a gradient in any replica group.
    """

    def __init__(self, manager: Manager) -> None:
        super().__init__(0, 1)
        self._manager = manager

    def getBackendName(self) -> str:  # noqa: N802 - torch calls it
        return "seamark"

    def allreduce(self, tensors: list[torch.Tensor], options: object = None) -> _Work:
        """Sum over the replica groups that take part."""
        (tensor,) = tensors
        return _Work(self._manager.allreduce(tensor, reduce_op=dist.ReduceOp.SUM))
