"""Two ranks that exchange what Seamark's ranks exchange, and print what has become of each part as JSON.

Arguments: the port of the store on loopback, and for each rank ``secret``, ``other`` (another secret) or ``none``.
"""

import faulthandler
import json
import os
import secrets
import sys
import traceback
from collections.abc import Callable

import torch
import torch.distributed as dist

from seamark._base.job_settings import JOB_SECRET
from seamark._state.transfer import exchange
from seamark._storage.memory.description import Description
from seamark._storage.memory.mirror import Mirror
from seamark._storage.memory.retention import Version
from seamark._storage.memory.slots import Slots
from seamark._torch import group
from seamark._torch.membership import StrangerError
from seamark._torch.torch_threads import wait_for_torch_threads
from seamark._worker.host.host_memory import HostMemory

SECRETS = {"secret": secrets.token_hex(32), "other": secrets.token_hex(32), "none": ""}
VERSION = Version(1, "attempt", 2)


def text_of(rank: int) -> bytes:
    return f"the state of rank {rank}".encode()


def state_of(rank: int) -> torch.Tensor:
    return torch.tensor(list(text_of(rank)), dtype=torch.uint8)


def gathered(rank: int) -> bytes:
    return group.gather(text_of(rank))[1 - rank]


def restored(rank: int) -> bytes:
    return bytes(exchange([(0, 1), (1, 0)], lambda _: state_of(rank))[1 - rank].tolist())


def mirrored(rank: int) -> bytes:
    memory, size = HostMemory.private(), len(text_of(rank))
    own, copies = Slots(memory, rank).take(size, (), 2), Slots(memory, 1 - rank)
    own.data(0, size).copy_(state_of(rank))
    own.publish(Description(VERSION, rank, (), {}, size, size))
    Mirror([1 - rank]).exchange(own, 1 - rank, {1 - rank: copies}, (), bool)
    return bytes(copies.having(VERSION).data(0, size).tolist())


def outcome(part: Callable[[int], bytes], rank: int) -> str:
    try:
        return part(rank).decode()
    except StrangerError as error:
        return str(error)


def run(rank: int) -> None:
    faulthandler.dump_traceback_later(60)  # If a rank hangs, the test's output shows where.
    os.environ[JOB_SECRET.name] = SECRETS[sys.argv[2 + rank]]
    store = dist.TCPStore("127.0.0.1", int(sys.argv[1]))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    outcomes = [outcome(part, rank) for part in (gathered, restored, mirrored)]
    # A failed check of the first group would hide whether those of the mirrors and votes are checked.
    outcomes.append(outcome(lambda rank: group.gather(text_of(rank), group.group_for(run))[1 - rank], rank))
    dist.barrier()
    wait_for_torch_threads()
    os.write(1, json.dumps([rank, outcomes]).encode() + b"\n")


# Forked ranks need not import torch again.
for number in range(2):
    if not os.fork():
        try:
            run(number)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
os.wait()
os.wait()
