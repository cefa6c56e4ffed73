"""Lets a rank under plain torchrun exit only when Gloo's threads are idle.

Such a thread frees the tensors of its last collective, for which it needs the GIL. If Python is shutting down by then,
as it may be on a busy machine, the rank aborts (pytorch/pytorch#190489).
"""

import atexit
import contextlib
import os
import time

LONGEST_WAIT = 5.0


def is_busy(thread):
    with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/stat") as file:
        name, _, rest = file.read().rpartition(") ")
        return "gloo" in name and not rest.startswith("S")
    return False


@atexit.register
def wait_for_gloo():
    end = time.monotonic() + LONGEST_WAIT
    idle_looks = 0
    # A thread that waits for the GIL sleeps too, but each pause here wakes it.
    while idle_looks < 2 and time.monotonic() < end:
        time.sleep(0.005)
        idle_looks = 0 if any(map(is_busy, os.listdir("/proc/self/task"))) else idle_looks + 1
