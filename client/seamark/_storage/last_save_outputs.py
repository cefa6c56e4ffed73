"""Lets the emergency checkpoint writer send the script's files, of which this layer knows nothing."""

from __future__ import annotations

import contextlib
import importlib

from seamark._worker.host.host_memory import HostMemory

ORDER = "order for the outputs"


def order_outputs(training: HostMemory, module: str, order: bytes) -> None:
    """Leaves the name of the module that sends the files, and its instructions, in a training's memory."""
    # If the memory is full, no snapshot is taken either, and that is reported.
    with contextlib.suppress(OSError):
        training.area(ORDER).write_header(module.encode() + b" " + order)


def send_outputs(memory: HostMemory, training: HostMemory, step: int) -> None:
    """Sends this host's files for the checkpoint of ``step``, if the ranks have ordered that."""
    for module, _, order in (header.partition(b" ") for header in training.headers(ORDER)):
        importlib.import_module(module.decode()).send_last(memory, order, step)
