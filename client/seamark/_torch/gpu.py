"""This process's GPUs. No function here imports torch or starts CUDA."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import queue
import sys
import threading
from collections.abc import Iterable
from types import FrameType
from typing import Any

_STARTING = frozenset({"_lazy_init", "is_available", "device_count"})
"""The functions of ``torch.cuda`` in which the driver starts."""
_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED


_of_model: int | None = None


def is_used() -> bool:
    """Whether torch has initialised CUDA."""
    return bool(getattr(sys.modules.get("torch.cuda"), "_initialized", False))


def is_starting(frame: FrameType | None) -> bool:
    """Whether the thread with this innermost frame starts CUDA, which may take many seconds."""
    while frame is not None:
        if frame.f_code.co_name in _STARTING and frame.f_globals.get("__name__") == "torch.cuda":
            return True
        frame = frame.f_back
    return False


def devices() -> list[int]:
    """Returns the indices of the GPUs on which this process has a CUDA context.

    The current device would not do: it is 0 in each new thread, and in a script that never calls ``set_device``.
    """
    if not is_used():
        return []
    torch: Any = sys.modules["torch"]
    return [device for device in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(device)]


def own() -> int | None:
    """Returns the index of this process's GPU, or None. If it uses several, the model's GPU is preferred."""
    found = devices()
    if _of_model in found:
        return _of_model
    if len(found) > 1:
        # A script that never calls set_device easily gets an empty context on GPU 0.
        cuda = sys.modules["torch"].cuda
        return min(found, key=lambda device: (not cuda.memory_reserved(device), device != cuda.current_device()))
    return found[0] if found else None


def note_model(parameters: Iterable[Any]) -> None:
    """Records the GPU of the first CUDA parameter as the model's GPU, which `own` prefers."""
    global _of_model
    _of_model = next((parameter.device.index for parameter in parameters if parameter.is_cuda), None)


def place_of(device: Any) -> int:
    """Encodes a device for a saved state: False for the CPU, True for `own`, and 2, 3, ... for the next GPUs.

    After a failure, a rank may have GPUs with other numbers.
    """
    if device.type != "cuda" or device.index in (None, _of_model) or (first := own()) in (None, device.index):
        return bool(device.type == "cuda")
    return 1 + int((device.index - first) % sys.modules["torch"].cuda.device_count())


def device_at(place: int) -> Any:
    """The device of this process for a result of `place_of`."""
    torch: Any = sys.modules["torch"]
    if not place or not torch.cuda.is_available():
        return torch.device("cpu")
    first = torch.cuda.current_device() if (found := own()) is None else found
    return torch.device("cuda", (first + place - 1) % torch.cuda.device_count())


def synchronize() -> None:
    """Wait until the GPUs have done all their work, collectives included."""
    for device in devices():
        sys.modules["torch"].cuda.synchronize(device)


def finishes_within(seconds: float) -> bool:
    """Whether the GPUs do all their work in this time, without an error."""
    result: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def wait() -> None:
        try:
            synchronize()
        except RuntimeError:
            result.put(False)
        else:
            result.put(True)

    threading.Thread(target=wait, name="seamark-gpu-wait", daemon=True).start()
    try:
        return result.get(timeout=seconds)
    except queue.Empty:
        return False


def is_busy() -> bool:
    """Whether the default stream of this process's GPU has unfinished work. Call it from a background thread."""
    if (device := own()) is None:
        return False
    allow_calls_during_capture()
    return not sys.modules["torch"].cuda.default_stream(device).query()


def empty_cache() -> None:
    """Releases cached GPU memory. torch reuses it only on the same stream, and new process groups use new streams."""
    if is_used():
        sys.modules["torch"].cuda.empty_cache()


def is_capturing() -> bool:
    """Whether the script records a CUDA graph in this thread."""
    if (device := own()) is None:
        return False
    with sys.modules["torch"].cuda.device(device):
        return bool(sys.modules["torch"].cuda.is_current_stream_capturing())


def allow_calls_during_capture() -> None:
    """Relaxes the calling background thread's stream capture mode.

    By default, its CUDA calls would make the script's CUDA graph capture fail.
    """
    if is_used():
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_RELAXED)))


def _keep_inherited_objects() -> None:
    """Keeps a forked child, such as a loader's worker, from collecting the garbage of a parent that uses CUDA.

    That garbage may hold an event of Seamark's. The child can't use CUDA, so freeing the event would abort it.
    """
    if is_used():
        gc.freeze()


os.register_at_fork(after_in_child=_keep_inherited_objects)
