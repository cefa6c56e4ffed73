"""Lets the emergency checkpoint writer send the script's files, of which this layer knows nothing."""

from __future__ import annotations

import contextlib
import importlib
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import ModuleType

from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._worker.host.host_memory import HostMemory

ORDER, UNSENT = "order for the outputs", "step without its outputs"
LONGEST_HEAD_START = 4.0
"""It is less than the time after which the writers of other hosts take a silent host for lost."""

_uploads = ThreadPoolExecutor(1)


def head_start() -> float:
    """Returns the seconds for which the state of a stopped job waits for its files.

    Large files must not cost a machine that stays its state.
    """
    return min(SAVE_TIMEOUT.read_or_default(os.environ) / 4, LONGEST_HEAD_START)


def without_files(error: str) -> str:
    """Returns why a step is not saved, given the error of its files; empty if that is."""
    return error and f"a new machine would lack its files: {error}"


def order_outputs(training: HostMemory, module: str, order: bytes) -> None:
    """Leaves the name of the module that sends the files, and its instructions, in a training's memory."""
    # If the memory is full, no snapshot is taken either, and that is reported.
    with contextlib.suppress(OSError):
        training.area(ORDER).write_header(module.encode() + b" " + order)


def note_unsent(training: HostMemory, step: int) -> None:
    """Notes that the ranks have written the state of ``step``, and have reported that it lacks its files."""
    with contextlib.suppress(OSError):
        training.area(UNSENT).write_header(b"%d" % step)


def is_unsent(training: HostMemory, step: int) -> bool:
    """Returns whether `note_unsent` was last called for ``step``."""
    return b"%d" % step in training.headers(UNSENT)


def has_outputs(training: HostMemory) -> bool:
    """Returns whether the ranks have ordered that this host's files are sent."""
    return any(training.headers(ORDER))


def begin_upload(memory: HostMemory, training: HostMemory, step: int) -> Future[str]:
    """Sends this host's files for the checkpoint of ``step``, after any earlier upload. The result is the error."""

    def send() -> str:
        return "".join(module.send_last(memory, order, step) for module, order in _orders(training))

    return _uploads.submit(send)


def send_parcels(memory: HostMemory, training: HostMemory, step: int) -> None:
    """Stores the files that have come with this host's copies of other hosts' snapshots of ``step``."""
    for module, order in _orders(training):
        module.send_parcels(memory, order, step)


def send_rest(memory: HostMemory, training: HostMemory) -> None:
    """Sends what the ranks have ordered, and no checkpoint needs."""
    for module, order in _orders(training):
        module.send_rest(memory, order)


def _orders(training: HostMemory) -> Iterator[tuple[ModuleType, bytes]]:
    for header in training.headers(ORDER):
        module, _, order = header.partition(b" ")
        yield importlib.import_module(module.decode()), order
