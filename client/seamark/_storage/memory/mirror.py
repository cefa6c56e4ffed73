"""Replicates snapshots between hosts: each rank sends its own, and receives others' if it has the memory."""

from __future__ import annotations

import errno
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import msgspec
import torch

from seamark._base.job_settings import MIRROR_EVERY, MIRROR_INTERFACE
from seamark._protocol.interfaces import interface_addresses
from seamark._storage.host_plan import FULL
from seamark._storage.memory.description import decode
from seamark._storage.memory.retention import Version
from seamark._storage.memory.slots import Slots, SnapshotSlot
from seamark._torch.collectives import begin_sending, receive_bytes
from seamark._torch.group import group_for, on_all_ranks

SNAPSHOT, ANSWER = range(2)
"""The tags of the messages. Two ranks may send their snapshots to each other."""

PIECE_BYTES = 2 << 20
"""The maximum bytes in flight per rank, so that a heartbeat or a vote never queues behind more."""
LONGEST_PAUSE = 0.02
"""The maximum pause between two chunks, in seconds."""
BRIEF = 0.1
"""A transfer of up to this many seconds needs no cooldown, so a small state is replicated after every snapshot."""


def rest_after(seconds: float, every: float | None, interval: Callable[[float], float]) -> float:
    """Returns the cooldown after a transfer that took ``seconds``. ``every`` is the user's interval, if set."""
    return max(0.0, interval(max(0.0, seconds - BRIEF)) if every is None else every - seconds)


class Mirror:
    """Replicates snapshots to other hosts, throttled to leave bandwidth for training. Construct it on all ranks.

    Args:
        interval: maps the duration of a transfer to the time until the next one.
        peers: the ranks to which this one sends, or from which it receives; empty if there is only one host.

    Attributes:
        is_on: whether replication is enabled; the same on all ranks.
        is_urgent: disables throttling. Set it while training waits for a transfer.
        lacks_memory: whether a buffer for another rank's snapshot could not be allocated.
    """

    def __init__(self, interval: Callable[[float], float], peers: Collection[int]) -> None:
        interface = chosen_interface()
        self.is_on = bool(peers) and on_all_ranks(MIRROR_EVERY.read() != math.inf)
        self.is_urgent = self.lacks_memory = False
        self._group: Any = group_for(self, interface, peers) if self.is_on else None
        self._every, self._interval, self._rests_until = MIRROR_EVERY.read(), interval, 0.0

    @property
    def is_resting(self) -> bool:
        """Whether it is too early for the next copy, by this rank's clock."""
        return not self.is_urgent and time.monotonic() < self._rests_until

    def exchange(
        self,
        own: SnapshotSlot,
        receiver: int,
        senders: Mapping[int, Slots],
        kept: Collection[Version],
        is_over: Callable[[], bool],
    ) -> bool:
        """Sends this rank's snapshot to ``receiver`` and receives the snapshots of ``senders``.

        This method is collective. It returns whether this rank had memory for all incoming snapshots.

        Args:
            own: this rank's snapshot.
            receiver: the rank that gets it.
            senders: by rank, the slots for what this rank receives.
            kept: the earlier copies that must stay.
            is_over: whether a fault has given the slots to a new attempt.
        """
        assert own.description is not None
        group = self._group
        copy = msgspec.structs.replace(own.description, size=own.description.mirrored, share=None)
        header = torch.frombuffer(bytearray(copy.encode()), dtype=torch.uint8)
        under_way = [group.send([message], receiver, SNAPSHOT) for message in (_number(len(header)), header)]
        arriving = {}
        for sender, slots in senders.items():
            length = int(_receive(group, _number(0), sender))
            description = decode(bytes(_receive(group, header.new_empty(length), sender).numpy()))
            assert description is not None
            try:
                slot = None if is_over() else slots.take(description.size, kept, FULL)
            except OSError as error:
                slot, self.lacks_memory = None, error.errno != errno.ECANCELED
            under_way.append(group.send([_number(slot is not None)], sender, ANSWER))
            if slot is not None:
                arriving[sender] = slot, description
        to_send = copy.size if _receive(group, _number(0), receiver, ANSWER) else 0
        longest = max([to_send, *(description.size for _, description in arriving.values())])
        for at in self._paced(range(0, longest, PIECE_BYTES)):
            # Each rank offers its piece before it waits for one, so a ring of ranks can't block itself.
            sending = group.send([_piece(own, at, to_send)], receiver, SNAPSHOT) if at < to_send else None
            for sender, (slot, description) in arriving.items():
                if at < description.size:
                    _receive(group, _piece(slot, at, description.size), sender)
            if sending is not None:
                sending.wait()
        for slot, description in arriving.values():
            if not is_over():
                slot.publish(description)
        for work in under_way:
            work.wait()
        return len(arriving) == len(senders)

    def _paced(self, offsets: range) -> Iterator[int]:
        """Yields chunk offsets with pauses in between, and then sets the cooldown.

        Only the chunks are timed, because waiting for a late rank or a new buffer does not load the network.
        """
        began = last = time.monotonic()
        for offset in offsets:
            if offset and not self.is_urgent:
                # A piece's time includes the pauses of other ranks, so with a factor of 1 they would never shrink.
                time.sleep(min((time.monotonic() - last) / 2, LONGEST_PAUSE))
            last = time.monotonic()
            yield offset
        now = time.monotonic()
        self._rests_until = now + rest_after(now - began, self._every, self._interval)


def exchange_bytes(group: Any, data: bytes, receiver: int, senders: Collection[int]) -> dict[int, bytes]:
    """Sends a short message to ``receiver``, and returns those of ``senders``. All ranks must call it."""
    under_way = begin_sending(group, data, receiver)
    received = {sender: receive_bytes(group, sender) for sender in senders}
    for work in under_way:
        work.wait()
    return received


def _piece(slot: SnapshotSlot, at: int, size: int) -> torch.Tensor:
    return slot.data(at, min(PIECE_BYTES, size - at))


def _number(value: int) -> torch.Tensor:
    return torch.tensor([value], dtype=torch.int64, device="cpu")


def _receive(group: Any, into: torch.Tensor, sender: int, tag: int = SNAPSHOT) -> torch.Tensor:
    group.recv([into], sender, tag).wait()
    return into


def chosen_interface() -> str:
    """Returns the network interface that the user has named, if any. Raises a ValueError if this host lacks it."""
    chosen = MIRROR_INTERFACE.read()
    names = sorted(name for name, addresses in interface_addresses().items() if addresses) if chosen else []
    if chosen and chosen not in names:
        raise ValueError(
            f"{MIRROR_INTERFACE}={chosen} is not a network interface with an address on this host: set it to one of "
            + ", ".join(names)
        )
    return chosen
