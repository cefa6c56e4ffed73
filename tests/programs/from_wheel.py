"""``from_wheel.py COMMIT``: survives the kill of a rank, with a Seamark that is installed in the environment."""

import os
import signal
import sys

import torch.distributed as dist

import seamark
import seamarkd
from seamarkd.revision import revision

assert seamark.__file__.startswith(sys.prefix), seamark
assert seamarkd.__file__.startswith(sys.prefix), seamarkd
assert revision() == sys.argv[1]


@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> tuple[int, int]:
    dist.init_process_group("gloo")
    if (call.iteration, dist.get_rank()) == (0, 1):
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()
    return call.iteration, dist.get_world_size()


assert train() == (1, 2)
assert os.environ["SEAMARK_GENERATION"] == "0", "only the killed rank gets a new process"
