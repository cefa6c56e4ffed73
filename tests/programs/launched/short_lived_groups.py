"""``short_lived_groups.py DIRECTORY``: destroys many groups, each right after one of Seamark's collectives."""

import os
import sys

import torch.distributed as dist

from seamark._torch import group

rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
for number in range(100):
    dist.init_process_group("gloo", f"file://{sys.argv[1]}/store{number}", rank=rank, world_size=ranks)
    assert group.total(1) == ranks
    dist.destroy_process_group()
print(f"rank {rank} has ended")
