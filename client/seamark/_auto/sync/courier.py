"""Sends a host's outputs from outside of the ranks.

A *courier* is a process beside the host's first rank, so that looking at many files takes no time from that rank's
interpreter. It reads a task, an order and a step from each line of its stdin, which is a socket, and answers with a
line that has the error, if any, what to tell the user, and the CPU time. It has the priority of the thread that starts
it.

One courier uploads for the checkpoints, and another packs for the copies to the next host, which wait for no upload.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import sys
import threading
import time
from typing import Literal

import msgspec

from seamark._auto.record.events import read_events
from seamark._auto.sync import disks, lists
from seamark._auto.sync.compile_cache import CompileCache
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.packing import ParcelPacker
from seamark._auto.sync.parcels import KeptParcels, name_for, newest_parcels, with_whole_record
from seamark._auto.sync.sending import Sender
from seamark._base.exceptions import RestartAbort
from seamark._base.open_files import close_all_from
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import HostMemory, host_memory

MEMORY_IN_COURIER = 3
"""The descriptor under which the courier gets the job's host memory."""

Task = Literal["send", "hurry", "pack"]


def send_last(memory: HostMemory, order: bytes, step: int) -> str:
    """Sends the outputs for an emergency checkpoint, and returns the error or an empty string.

    ``_storage.last_save_outputs`` looks this function up by name, and the next two too.
    """
    decoded = lists.decoded(order, OutputOrder)
    os.environ.update(decoded.environ)
    error, warnings = send(Sender(memory), decoded, step, hurries=True)
    for warning in warnings:
        tell_user(warning)
    return error


def send_parcels(memory: HostMemory, order: bytes, step: int) -> None:
    """Stores the outputs of the hosts whose snapshots of ``step`` this one writes. Without them, a resume goes back."""
    decoded = lists.decoded(order, OutputOrder)
    moment = name_for(decoded, step).moment
    offered = newest_parcels(KeptParcels(memory, decoded.number).offered().values())
    parcels = [each for each in offered.values() if each.host != decoded.host and each.outputs]
    with contextlib.suppress(OSError, RestartAbort):
        for parcel in with_whole_record(parcels, read_events(decoded.directory)) if parcels else ():
            if parcel.name.moment >= moment:
                decoded.check_owner()
                parcel.store(decoded.directory, moment)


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


def _pack(packer: ParcelPacker, memory: HostMemory, order: OutputOrder, step: int) -> str:
    """Leaves the host's parcel for the copy of ``step`` in its memory. Returns the error or an empty string."""
    try:
        KeptParcels(memory, order.number).offer(order.host, packer.pack(order, step).encode())
    except OSError as error:
        return str(error)
    return ""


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
    packer = ParcelPacker(memory)
    while True:
        task, fields, step = json.loads(requests.get())
        order = msgspec.convert(fields, OutputOrder)
        began = time.process_time()
        if task == "pack":
            error, warnings = _pack(packer, memory, order, step), list[str]()
        else:
            error, warnings = send(sender, order, step, hurries=task == "hurry")
        # The emergency checkpoint writer sends the cache after the state.
        if task == "send":
            warnings += _send_compile_cache(memory, order)
        os.write(0, json.dumps([error, warnings, time.process_time() - began]).encode() + b"\n")


if __name__ == "__main__":
    main()
