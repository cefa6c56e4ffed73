"""A training under the wrapper of nvidia-resiliency-ext 0.4.1. The test changes only the import of ``inprocess``."""

import datetime
import os
import pathlib
import socket
import sys
import time
from typing import Optional

import torch

# isort: split
import nvidia_resiliency_ext.inprocess as inprocess

HERE = pathlib.Path(sys.argv[1])
SECOND = datetime.timedelta(seconds=1)


class Report(inprocess.finalize.Finalize):
    def __call__(self, state):
        with (HERE / f"finalized-{state.initial_rank}").open("a") as file:
            print(state.iteration, file=file)
        return state


class Disk(inprocess.health_check.HealthCheck):
    def __call__(self, state):
        if not HERE.exists():
            raise inprocess.exception.HealthCheckError("the disk is gone")
        return state


@inprocess.Wrapper(
    store_kwargs={"port": int(os.getenv("MASTER_PORT", "29500")) + 1},
    initialize=inprocess.Compose(
        inprocess.initialize.RetryController(max_iterations=20, min_world_size=2),
        inprocess.nested_restarter.NestedRestarterHandlingCompleted(),
    ),
    abort=inprocess.Compose(
        inprocess.abort.AbortTransformerEngine(),
        inprocess.abort.AbortTorchDistributed(),
        inprocess.nested_restarter.NestedRestarterHandlingStarting(),
    ),
    finalize=Report(),
    health_check=inprocess.Compose(Disk(), inprocess.health_check.CudaHealthCheck()),
    rank_assignment=inprocess.Compose(
        inprocess.rank_assignment.ActivateAllRanks(),
        inprocess.rank_assignment.ShiftRanks(),
        inprocess.rank_assignment.FilterCountGroupedByKey(
            key_or_fn=lambda _: socket.gethostname(), condition=lambda count: count == 2
        ),
    ),
    monitor_thread_interval=SECOND,
    heartbeat_timeout=30 * SECOND,
    soft_timeout=60 * SECOND,
    hard_timeout=90 * SECOND,
)
def train(store, every: int, call_wrapper: Optional[inprocess.CallWrapper] = None) -> int:  # noqa: UP045
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = torch.distributed.PrefixStore(str(call_wrapper.iteration), store)
    torch.distributed.init_process_group("gloo", store=store, rank=rank, world_size=world_size, timeout=20 * SECOND)
    newest = HERE / "checkpoint.pt"
    step = int(torch.load(newest)) if newest.exists() else 0
    print(f"iteration {call_wrapper.iteration}: rank {rank} begins at step {step}, pid {os.getpid()}", flush=True)
    ends = torch.zeros(1)
    while not ends:
        call_wrapper.ping()
        step += 1
        ends = torch.tensor([float((HERE / "last").exists())])
        torch.distributed.all_reduce(ends)
        if rank == 0 and step % every == 0:
            with call_wrapper.atomic():
                torch.save(torch.tensor(step), HERE / "new.pt")
                (HERE / "new.pt").rename(newest)
        time.sleep(0.005)
    return step


if __name__ == "__main__":
    own_store = torch.distributed.TCPStore(
        host_name=os.environ["MASTER_ADDR"],
        port=int(os.environ["MASTER_PORT"]) + 2,
        world_size=int(os.environ["WORLD_SIZE"]),
        is_master=int(os.environ["RANK"]) == 0,
        multi_tenant=True,
    )
    print("ended at step", train(own_store, 5), flush=True)
