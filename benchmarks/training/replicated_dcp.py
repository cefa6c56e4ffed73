"""``replicated_dcp.py MEGABYTES RANKS DIRECTORY``: saves and loads a DDP job's state with DCP, and counts the bytes.

Each rank writes its figures to ``DIRECTORY/RANK.json``, and the checkpoint is ``DIRECTORY/checkpoint``.
"""

import json
import sys
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from replicated_model import build, train_step
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.utils._pytree import tree_leaves


def storages_in(state):
    storages = (leaf.untyped_storage() for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor))
    return {storage.data_ptr(): storage.nbytes() for storage in storages}


class CountingStager(DefaultStager):
    """Counts the bytes of the staged tensors that are not the training's own."""

    def stage(self, state, **options):
        staged = super().stage(state, **options)
        own = storages_in(state)
        self.staged_bytes = sum(size for address, size in storages_in(staged).items() if address not in own)
        return staged


def run_rank(rank, megabytes, ranks, directory):
    dist.init_process_group("gloo", init_method=f"file://{directory}/store", rank=rank, world_size=ranks)
    model, optimizer = build(megabytes)
    train_step(model, optimizer)
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    options = StagingOptions(
        use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
    )
    stager = CountingStager(options)
    dcp.async_save(state, checkpoint_id=directory / "checkpoint", async_stager=stager).result()
    dist.barrier()
    before = psutil.Process().io_counters().read_chars
    dcp.load(state, checkpoint_id=directory / "checkpoint")
    read = psutil.Process().io_counters().read_chars - before
    figures = {"state": sum(storages_in(state).values()), "staged": stager.staged_bytes, "read": read}
    (directory / f"{rank}.json").write_text(json.dumps(figures))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    arguments = int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])
    torch.multiprocessing.start_processes(run_rank, arguments, nprocs=arguments[1], start_method="fork")
