"""Sends a host's outputs from outside of the ranks.

The *courier* is a process beside the host's first rank, so that looking at many files takes no time from that rank's
interpreter. It reads an order and a step from each line of its stdin, which is a socket, and answers with a line that
has the error, if any, and what to tell the user. It has the low priority of the thread that writes the checkpoints,
which starts it.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import sys
import threading

import msgspec

from seamark._auto.sync import disks, lists
from seamark._auto.sync.compile_cache import CompileCache
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.sending import Sender
from seamark._base.open_files import close_all_from
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import HostMemory, host_memory

MEMORY_IN_COURIER = 3
"""The descriptor under which the courier gets the job's host memory."""


def send_last(memory: HostMemory, order: bytes, step: int) -> str:
    """Sends the outputs for an emergency checkpoint, and returns the error or an empty string.

    ``_storage.last_save_outputs`` looks this function up by name, and `send_rest` too.
    """
    decoded = lists.decoded(order, OutputOrder)
    os.environ.update(decoded.environ)
    error, warnings = send(Sender(memory), decoded, step, hurries=True)
    for warning in warnings:
        tell_user(warning)
    return error


def send_rest(memory: HostMemory, order: bytes) -> None:
    """Sends what an emergency checkpoint can do without."""
    for warning in _send_compile_cache(memory, lists.decoded(order, OutputOrder)):
        tell_user(warning)


def send(sender: Sender, order: OutputOrder, step: int, *, hurries: bool) -> tuple[str, list[str]]:
    """Sends the outputs for the checkpoint of ``step``. Returns the error or an empty string, and warnings."""
    try:
        return "", sender.send(order, step, hurries=hurries) if order.sends_outputs else []
    except OSError as error:
        return str(error), []


def _send_compile_cache(memory: HostMemory, order: OutputOrder) -> list[str]:
    def open_files() -> set[str]:
        found = disks.writers(order.seed, order.keeper)
        return found.own | found.others

    try:
        if order.sends_compile_cache:
            CompileCache(memory, order.number).send(order.directory, open_files, order.check_owner)
    except Exception as error:  # no problem with a cache may cost the outputs or the checkpoint
        return [f"the compile cache is not saved with the checkpoint, so a new machine may compile again: {error}"]
    return []


def main() -> None:
    """Runs the courier, which ends with its rank, even amid an upload."""
    # The rank's connections would stay open for their peers after the rank has closed them.
    close_all_from(MEMORY_IN_COURIER + 1)
    memory, requests = host_memory(), queue.Queue[bytes](1)
    assert memory is not None

    def read_requests() -> None:
        # Python could not exit after an error while this thread holds the lock of sys.stdin.
        with contextlib.suppress(OSError), open(sys.stdin.fileno(), "rb", closefd=False) as lines:
            for line in lines:
                requests.put(line)
        os._exit(0)

    threading.Thread(target=read_requests, daemon=True).start()
    sender = Sender(memory)
    while True:
        fields, step, hurries = json.loads(requests.get())
        order = msgspec.convert(fields, OutputOrder)
        error, warnings = send(sender, order, step, hurries=hurries)
        # The emergency checkpoint writer sends the cache after the state.
        if not hurries:
            warnings += _send_compile_cache(memory, order)
        os.write(0, json.dumps([error, warnings]).encode() + b"\n")


if __name__ == "__main__":
    main()
