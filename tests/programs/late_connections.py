"""``late_connections.py DIRECTORY``: three ranks, of which 1 and 2 are no neighbours in Seamark's tree.

They exchange a state. Then each of them in turn waits in vain for the other to connect, until a fault frees it.
"""

import faulthandler
import os
import sys
import threading
import time
import traceback

import torch
import torch.distributed as dist

from seamark._state.transfer import exchange
from seamark._torch import group
from seamark._torch.aborts import ProcessGroups
from seamark._torch.torch_threads import wait_for_torch_threads


def wait_in_vain(groups: ProcessGroups, peer: int, own_group: object) -> str:
    def cut() -> None:
        while not groups.is_creating:
            time.sleep(0.01)
        groups.cut(patience=30)

    threading.Thread(target=cut).start()
    try:
        group.connect([peer], own_group)
    except RuntimeError:
        return "was freed"
    return "has connected"


def run(rank: int) -> None:
    faulthandler.dump_traceback_later(60, exit=True)
    store = dist.FileStore(f"{sys.argv[1]}/store")
    dist.init_process_group("gloo", store=store, rank=rank, world_size=3)
    group.barrier()
    received = exchange([(1, 2), (2, 1)], lambda _: torch.tensor([rank]))
    os.write(1, f"rank {rank} got {[int(each) for each in received.values()]}\n".encode())
    for waiting in (1, 2):
        own_group = group.group_for(run)
        if rank == waiting:
            (groups := ProcessGroups()).install()
            os.write(1, f"rank {rank} {wait_in_vain(groups, 3 - rank, own_group)}\n".encode())
            groups.uninstall()
        dist.barrier()
    wait_for_torch_threads()


os.environ |= {"SEAMARK_JOB_SECRET": "0" * 64, "GLOO_SOCKET_IFNAME": "lo"}
for number in range(3):
    if not os.fork():
        try:
            run(number)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
for _ in range(3):
    os.wait()
