"""Destroys many of Seamark's groups while a child of rank 0 lives. The argument says how that starts: fork or exec."""

import os
import signal
import sys

import psutil
import torch.distributed as dist

from seamark._torch import group


class Owner:
    pass


def start_child():
    reader, writer = os.pipe()
    if sys.argv[1] == "exec":
        actions = [(os.POSIX_SPAWN_DUP2, writer, 1)]
        child = os.posix_spawnp("sh", ["sh", "-c", "echo; exec sleep 60"], os.environ, file_actions=actions)
    elif (child := os.fork()) == 0:
        os.write(writer, b".")
        signal.alarm(60)
        signal.pause()
    os.read(reader, 1)
    return child


def peers_of(pid):
    return {each.raddr for each in psutil.Process(pid).net_connections() if each.raddr}


dist.init_process_group("gloo")
for _ in range(40):
    before = peers_of(os.getpid())
    own = group.group_for(Owner())
    child = start_child() if dist.get_rank() == 0 else None
    if child:
        new = peers_of(os.getpid()) - before
        assert new
        assert not new & peers_of(child)
    group.barrier(own)
    dist.destroy_process_group(own)
    del own
    if child:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
print(f"rank {dist.get_rank()} has ended")
dist.destroy_process_group()
