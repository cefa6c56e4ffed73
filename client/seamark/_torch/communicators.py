"""Makes and aborts NCCL's communicators on threads of their own, because either may never return."""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import functools
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from seamark._base.patching import replaced

ABORT_TIMEOUT = 1.0
POLL_INTERVAL = 0.01
LOWEST_PRIORITY = 19
CONNECTING = (
    ("Backend", "eager_connect_single_device"),
    ("ProcessGroupNCCL2", "__init__"),
    ("ProcessGroupNCCLLazy", "__init__"),
)
"""The torch methods that create an NCCL communicator when passed a GPU. Only newer constructors accept a device."""

_aborts: dict[Any, threading.Thread] = {}
"""By backend: the thread that aborts it now."""
_aborts_lock = threading.Lock()


def abort(doomed: Iterable[Any], patience: float = 0.0) -> None:
    """Abort the backends, and wait up to ``patience`` seconds. Call it again for communicators created since.

    Each backend gets a thread of its own, because one abort may wait for another (pytorch#119797). A backend is never
    aborted twice concurrently: ProcessGroupNCCL2 would free its communicator twice.
    """

    def run(backend: Any) -> None:
        try:
            _revoke(backend)
            backend.abort()
        finally:
            with _aborts_lock:
                _aborts.pop(backend, None)

    with _aborts_lock:
        for backend in doomed:
            if backend not in _aborts:
                thread = threading.Thread(target=run, args=(backend,), name="seamark-nccl-abort", daemon=True)
                thread.start()
                _aborts[backend] = thread
        threads = list(_aborts.values())
    deadline = time.monotonic() + patience
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


def connect(backend: Any, device: Any, make: Callable[[], object], given_up: Callable[[], bool]) -> None:
    """Make the communicator of a backend in such a way that the caller can stop waiting for it.

    NCCL waits for all ranks without a timeout, and nothing can abort it. So another thread calls ``make``, and is left
    behind if the caller is interrupted.

    Raises:
        RuntimeError: ``given_up`` has returned True. What ``make`` raises is raised, too.
    """
    import torch

    # Unlike the classes of ``threading``, these have no locks that an interrupt could leave locked.
    errors: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
    verdict: queue.SimpleQueue[bool] = queue.SimpleQueue()
    threads: list[int] = []

    def run() -> None:
        threads.append(threading.get_native_id())
        with contextlib.suppress(OSError):
            # It spins while it waits. With this name, that does not count as work (``hangs.thread_times``).
            Path("/proc/thread-self/comm").write_text("NCCL connect")
        try:
            torch.cuda.set_device(device)
            make()
        except Exception as error:
            errors.put(error)
        else:
            errors.put(None)
            if not verdict.get():
                abort([backend])

    is_made = False
    try:
        _thread.start_new_thread(run, ())
        results: list[Exception | None] = []
        while not results:
            with contextlib.suppress(queue.Empty):
                results.append(errors.get(timeout=POLL_INTERVAL))
            # Also after a success, because an abort just before it has found no communicator.
            if given_up():
                raise RuntimeError("NCCL communicator was aborted while it was being created")
        if results[0] is not None:
            raise results[0]
        is_made = True
    finally:
        verdict.put(is_made)
        if threads and not is_made:
            with contextlib.suppress(OSError):  # it has ended
                os.setpriority(os.PRIO_PROCESS, threads[0], LOWEST_PRIORITY)


@contextlib.contextmanager
def interruptible(given_up: Callable[[], bool]) -> Iterator[None]:
    """In this block, torch makes the communicator of a new process group by `connect`."""
    import torch

    def hooked(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def method(backend: Any, *args: Any, **kwargs: Any) -> None:
            make = functools.partial(original, backend, *args, **kwargs)
            given = (*args, *kwargs.values())
            if gpus := [
                argument for argument in given if isinstance(argument, torch.device) and argument.type == "cuda"
            ]:
                connect(backend, gpus[0], make, given_up)
            else:
                make()

        return method

    with contextlib.ExitStack() as undo:
        for class_name, name in CONNECTING:
            owner = getattr(torch._C._distributed_c10d, class_name, None)
            if owner is not None and name in vars(owner):
                undo.enter_context(replaced(owner, **{name: hooked(vars(owner)[name])}))
        yield


def _revoke(backend: Any) -> None:
    """End the kernels of a ProcessGroupNCCL2, without the lock that it shares with the groups that were split from it.

    Its abort holds that lock while it waits for kernels, which may be queued behind those of another of these groups.
    """
    if not (communicator := getattr(backend, "comm_ptr", 0)):
        return
    # A preloaded library goes before the one that torch has loaded.
    for name in (None, "libnccl.so.2"):
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(name, os.RTLD_NOLOAD).ncclCommRevoke(ctypes.c_void_p(communicator), 0)
            return
