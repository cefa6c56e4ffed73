"""Sends a snapshot to a rank on another host, and receives those for which this rank has room."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
import torch

from seamark._state.transfer import MESSAGE_BYTES
from seamark._storage.memory.limits import MOST_SLOTS
from seamark._storage.memory.retention import Version
from seamark._storage.memory.slots import Slots, SnapshotSlot, decode

SNAPSHOT, ANSWER = range(2)
"""The tags of the messages. Two ranks may send their snapshots to each other."""


def exchange(
    group: Any,
    own: SnapshotSlot,
    receiver: int,
    senders: Mapping[int, Slots],
    kept: Collection[Version],
    is_over: Callable[[], bool],
) -> bool:
    """All ranks call this together. Returns whether this rank had room for what it has to receive.

    Args:
        group: a Gloo group of all ranks, which nothing else uses.
        own: this rank's snapshot.
        receiver: the rank that gets it.
        senders: by rank, the slots for what this rank receives.
        kept: the earlier copies that must stay.
        is_over: whether a fault has given the slots to a new attempt.
    """
    assert own.description is not None
    copy = msgspec.structs.replace(own.description, size=own.description.mirrored)
    header = torch.frombuffer(bytearray(copy.encode()), dtype=torch.uint8)
    under_way = [group.send([message], receiver, SNAPSHOT) for message in (_number(len(header)), header)]
    arriving = {}
    for sender, slots in senders.items():
        length = int(_receive(group, _number(0), sender))
        description = decode(bytes(_receive(group, header.new_empty(length), sender).numpy()))
        assert description is not None
        try:
            slot = None if is_over() else slots.take(description.size, kept, MOST_SLOTS)
        except OSError:
            slot = None
        under_way.append(group.send([_number(slot is not None)], sender, ANSWER))
        if slot is not None:
            arriving[sender] = slot, description
    if _receive(group, _number(0), receiver, ANSWER):
        under_way += [group.send([piece], receiver, SNAPSHOT) for piece in _pieces(own, copy.size)]
    for sender, (slot, description) in arriving.items():
        for piece in _pieces(slot, description.size):
            _receive(group, piece, sender)
        if not is_over():
            slot.publish(description)
    for work in under_way:
        work.wait()
    return len(arriving) == len(senders)


def _pieces(slot: SnapshotSlot, size: int) -> list[torch.Tensor]:
    return [slot.data(at, min(MESSAGE_BYTES, size - at)) for at in range(0, size, MESSAGE_BYTES)]


def _number(value: int) -> torch.Tensor:
    return torch.tensor([value], dtype=torch.int64, device="cpu")


def _receive(group: Any, into: torch.Tensor, sender: int, tag: int = SNAPSHOT) -> torch.Tensor:
    group.recv([into], sender, tag).wait()
    return into
