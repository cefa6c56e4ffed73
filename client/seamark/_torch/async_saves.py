"""Ends the saves of ``torch.distributed.checkpoint.async_save`` with the iteration that has begun them.

Each save runs on a thread of its own. With ``AsyncCheckpointerType.PROCESS`` that thread hands it to a helper process,
which torch starts once, and which has a process group with the helpers of the other ranks.
"""

from __future__ import annotations

import gc
import sys
import threading
import time
from typing import Any

_PACKAGE = "torch.distributed.checkpoint"
_BY_PROCESS = f"{_PACKAGE}._async_process_executor"
_THREAD_NAMES = ("AsyncCheckpointExecutor", "ThreadPoolExecutor")
_POLL_INTERVAL = 0.1


def running() -> list[threading.Thread]:
    """The threads of the saves that have not ended."""
    return _threads(f"{_PACKAGE}._async_executor", "_AsyncCheckpointExecutor")


def wait() -> None:
    """Wait until the saves have ended, as Python does at the end of a script."""
    for thread in running():
        # If an interrupt hits join(), Python takes the thread for ended.
        while thread.is_alive():
            time.sleep(_POLL_INTERVAL)


def end() -> None:
    """End the helper process and the saves. Their process groups must be cut, but not destroyed yet.

    A thread that kept running could write into a checkpoint of the next iteration, or use its process group. Without
    any group, it would save the part of its rank as a whole checkpoint.
    """
    for thread in _threads(_BY_PROCESS, "_ProcessBasedAsyncCheckpointExecutor"):
        while thread.is_alive():
            # The thread may be starting a helper, which torch does not have in its variable yet.
            for helper in _objects(_BY_PROCESS, "_AsyncCheckpointProcess"):
                _kill(helper)
            thread.join(_POLL_INTERVAL)
    module: Any = sys.modules.get(_BY_PROCESS)
    if getattr(module, "_CHECKPOINT_PROCESS", None) is not None:
        _kill(module._CHECKPOINT_PROCESS)
        module._CHECKPOINT_PROCESS._save_process.join()
        module._CHECKPOINT_PROCESS = None
    for thread in running():
        thread.join()


def _kill(helper: Any) -> None:
    process = getattr(helper, "_save_process", None)
    if process is not None and process.pid is not None:
        process.kill()


def _threads(module: str, executor_class: str) -> list[threading.Thread]:
    # Looking through all objects takes long, so first look for a thread that may be such a one.
    if not any(thread.name.startswith(_THREAD_NAMES) for thread in threading.enumerate()):
        return []
    pools = [executor._executor for executor in _objects(module, executor_class) if hasattr(executor, "_executor")]
    for pool in pools:
        # Its thread ends after the save. torch arranges that too, unless an interrupt comes first.
        pool.shutdown(wait=False)
    return [thread for pool in pools for thread in pool._threads if thread.is_alive()]


def _objects(module: str, class_name: str) -> list[Any]:
    kind = getattr(sys.modules.get(module), class_name, None)
    # isinstance() would run the code of lazy objects, and issubclass() that of abstract classes.
    return [found for found in gc.get_objects() if kind in type(found).__mro__] if kind else []
