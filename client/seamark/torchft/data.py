"""Partitions a data set across replica groups and their ranks."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch.utils.data import Dataset
from torch.utils.data.distributed import DistributedSampler as _DistributedSampler


class DistributedSampler(_DistributedSampler):  # type: ignore[misc] # torch has no type for it
    """A ``DistributedSampler`` with one partition for each rank of each replica group.

    The partitions don't depend on which replica groups are alive, so the samples of an absent group are skipped.

    Args:
        dataset: the data set.
        replica_rank: the number of this replica group, from 0.
        num_replica_groups: the largest number of replica groups.
        group_rank, num_replicas: the rank within the replica group, and the number of its ranks. If None, those of the
            default process group.
        options: the other arguments of torch's sampler, such as ``shuffle``.
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        replica_rank: int,
        num_replica_groups: int,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        **options: Any,
    ) -> None:
        ranks = dist.get_world_size() if num_replicas is None else num_replicas
        rank = dist.get_rank() if group_rank is None else group_rank
        self.global_rank = replica_rank * ranks + rank
        self.global_world_size = num_replica_groups * ranks
        super().__init__(dataset, num_replicas=self.global_world_size, rank=self.global_rank, **options)
