"""Lets torch's threads finish before Python shuts down, and finds those that have no name.

The fork server loads this file by path, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time

TORCH_THREADS = (b"pt_gloo", b"pt_autograd")
"""Name prefixes of the torch threads that free tensors, for which they need the GIL."""
NAMED_SINCE = (2, 13)
"""The oldest torch that is known to name all threads of Gloo."""
TIMEOUT = 2.0


def wait_for_torch_threads() -> None:
    """Let torch's threads free the tensors of the last collective or backward pass.

    If one of them still waits for the interpreter's lock when Python shuts down, the process gets SIGABRT, although
    its script has succeeded. Reading /proc releases that lock, so such a thread shows as runnable.
    """
    deadline = time.monotonic() + TIMEOUT
    while _has_runnable_thread() and time.monotonic() < deadline:
        time.sleep(0.001)


def unnamed_threads() -> set[int]:
    """The native threads that may be Gloo's, if this torch is so old that it may give them no names."""
    if getattr(sys.modules.get("torch.torch_version"), "__version__", NAMED_SINCE) >= NAMED_SINCE:
        return set()
    import threading  # A keeper without torch must not load it.

    names = {thread: name for thread, name, _ in _threads()}
    # The main thread is left out by its pid, because after a fork Python may still know its former id.
    inherited = names.pop(os.getpid(), None)
    of_python = {thread.native_id for thread in threading.enumerate()}
    return {thread for thread, name in names.items() if name == inherited and thread not in of_python}


def _has_runnable_thread() -> bool:
    unnamed = unnamed_threads()
    return any(runs and (name.startswith(TORCH_THREADS) or thread in unnamed) for thread, name, runs in _threads())


def _threads() -> list[tuple[int, bytes, bool]]:
    """The id and the name of each thread of this process, and whether it is runnable."""
    found = []
    # The script may have used up the descriptors, and a thread may end meanwhile.
    with contextlib.suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/stat", "rb") as file:
                name, _, fields = file.read().partition(b"(")[2].rpartition(b") ")
                found.append((int(thread), name, fields.startswith(b"R")))
    return found
