"""The loop under Seamark: a plain `init_process_group` finds the store of the iteration."""

from __future__ import annotations

import torch.distributed as dist
from loop import Probe, train

import seamark
from seamark.inprocess.initialize import RetryController

probe = Probe()


# The benchmark causes faults faster than the loop gets further. Without a limit of its own, the job would be given up.
@seamark.Wrapper(initialize=RetryController(max_iterations=10**9))
def main(call: seamark.CallWrapper) -> None:
    dist.init_process_group("gloo")
    train(probe, attempt=call.iteration, ping=call.ping)


if __name__ == "__main__":
    main()
