"""Lets torch's threads finish before Python shuts down.

The keeper's package has a symbolic link to this file, which therefore imports only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import time

TORCH_THREADS = (b"pt_gloo", b"pt_autograd")
"""Beginnings of the names of torch's threads that free tensors, for which they need the interpreter's lock."""
TIMEOUT = 2.0


def wait_for_torch_threads() -> None:
    """Let torch's threads free the tensors of the last collective or backward pass.

    If one of them still waits for the interpreter's lock when Python shuts down, the process gets SIGABRT, although
    its script has succeeded. Reading /proc releases that lock, so such a thread shows as runnable.
    """
    deadline = time.monotonic() + TIMEOUT
    while _has_runnable_thread() and time.monotonic() < deadline:
        time.sleep(0.001)


def _has_runnable_thread() -> bool:
    # The script may have used up the descriptors, and a thread may end meanwhile.
    with contextlib.suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/stat", "rb") as file:
                name, _, fields = file.read().partition(b"(")[2].rpartition(b") ")
                if name.startswith(TORCH_THREADS) and fields.startswith(b"R"):
                    return True
    return False
