"""Replicates snapshots between hosts: each rank sends its own, and receives others' if it has the memory.

A copy of a host's first rank also has a *parcel* with the script's files, which is kept together with the snapshot.
"""

from __future__ import annotations

import errno
import math
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import msgspec
import torch

from seamark._base.job_settings import MIRROR_EVERY, MIRROR_INTERFACE
from seamark._protocol.interfaces import interface_addresses
from seamark._storage.host_plan import FULL, rest_after_copy
from seamark._storage.interface import ParcelSender
from seamark._storage.memory.description import Description, decode
from seamark._storage.memory.retention import Version
from seamark._storage.memory.slots import Slots, SnapshotSlot
from seamark._torch.collectives import begin_sending, receive_bytes
from seamark._torch.group import group_for, on_all_ranks

SNAPSHOT, ANSWER, GOES_ON = range(3)
"""The tags of the messages. Two ranks may send their snapshots to each other."""

PIECE_BYTES = 2 << 20
"""The maximum bytes in flight per rank, so that a heartbeat or a vote never queues behind more."""
LONGEST_PAUSE = 0.02
"""The maximum pause between two chunks, in seconds."""


class _IncomingCopy(NamedTuple):
    """Another rank's snapshot and parcel, with the buffers that receive them."""

    description: Description
    slot: SnapshotSlot
    parcel: torch.Tensor


class Mirror:
    """Replicates snapshots to other hosts, throttled to leave bandwidth for training. Construct it on all ranks.

    Args:
        peers: the ranks to which this one sends, or from which it receives; empty if there is only one host.

    Attributes:
        is_on: whether replication is enabled; the same on all ranks.
        awaited: the snapshot for whose copy training waits. It is not throttled, and the copy of another one ends.
        lacks_memory: whether a buffer for another rank's snapshot could not be allocated.
    """

    def __init__(self, peers: Collection[int]) -> None:
        interface = chosen_interface()
        self._every = MIRROR_EVERY.read()
        self.is_on = bool(peers) and on_all_ranks(self._every != math.inf)
        self.awaited: Version | None = None
        self.lacks_memory = False
        self._group: Any = group_for(self, interface, peers) if self.is_on else None
        self._rests_until: float | None = None

    @property
    def is_resting(self) -> bool:
        """Whether it is too early for the next copy, by this rank's clock."""
        return self.awaited is None and self._rests_until is not None and time.monotonic() < self._rests_until

    def exchange(
        self,
        own: SnapshotSlot,
        receiver: int,
        senders: Mapping[int, Slots],
        kept: Collection[Version],
        is_over: Callable[[], bool],
        parcels: ParcelSender | None = None,
    ) -> bool:
        """Sends this rank's snapshot to ``receiver`` and receives the snapshots of ``senders``.

        This method is collective. It returns whether this rank has got all incoming snapshots.

        Args:
            own: this rank's snapshot.
            receiver: the rank that gets it.
            senders: by rank, the slots for what this rank receives.
            kept: the earlier copies that must stay.
            is_over: whether a fault has given the slots to a new attempt.
            parcels: packs and keeps the script's files.
        """
        assert own.description is not None
        group = self._group
        late = 0.0 if self._rests_until is None else max(0.0, time.monotonic() - self._rests_until)
        copy = msgspec.structs.replace(own.description, size=own.description.mirrored, share=None)
        parcel = _tensor_of(parcels.pack(copy.version.step) if parcels else b"")
        header = _tensor_of(copy.encode())
        under_way = [group.send([each], receiver, SNAPSHOT) for each in (_numbers(len(header), len(parcel)), header)]

        arriving = {}
        for sender, slots in senders.items():
            if incoming := self._prepare_for(sender, slots, kept, is_over):
                arriving[sender] = incoming
            under_way.append(group.send([_numbers(sender in arriving)], sender, ANSWER))
        is_taken = bool(_receive(group, _numbers(0), receiver, ANSWER))

        # The wait for a late rank or a new buffer is not timed, because it does not load the network.
        began = time.monotonic()
        outgoing = _pieces(parcel, own, copy.size) if is_taken else []
        buffers = {sender: _pieces(each.parcel, each.slot, each.description.size) for sender, each in arriving.items()}
        complete = self._transfer(copy.version, outgoing, receiver, buffers)
        ended = time.monotonic()
        # The rest also bounds the CPU time that many files take.
        seconds = max(ended - began, parcels.packing_seconds if parcels else 0.0)
        self._rests_until = ended + rest_after_copy(seconds, late, self._every)

        for description, slot, received in (arriving[sender] for sender in complete if not is_over()):
            if parcels and len(received):
                parcels.keep(received.numpy().tobytes())
            slot.publish(description)
        for work in under_way:
            work.wait()
        return len(complete) == len(senders)

    def _prepare_for(
        self, sender: int, slots: Slots, kept: Collection[Version], is_over: Callable[[], bool]
    ) -> _IncomingCopy | None:
        """Receives the description of a rank's copy. Returns the buffers for it, or None if there is no room."""
        header_size, parcel_size = _receive(self._group, _numbers(0, 0), sender).tolist()
        description = decode(bytes(_receive(self._group, _empty(header_size), sender).numpy()))
        assert description is not None
        try:
            slot = None if is_over() else slots.take(description.size, kept, FULL)
        except OSError as error:
            self.lacks_memory = error.errno != errno.ECANCELED
            return None
        return _IncomingCopy(description, slot, _empty(parcel_size)) if slot else None

    def _transfer(
        self, version: Version, outgoing: list[torch.Tensor], receiver: int, buffers: Mapping[int, list[torch.Tensor]]
    ) -> set[int]:
        """Sends pieces and fills the ``buffers``, with pauses. Returns the senders that have not given up."""
        group = self._group
        senders = set(buffers)
        last = time.monotonic()
        for number in range(max(map(len, (outgoing, *buffers.values())))):
            if number and self.awaited is None:
                # A piece's time includes the pauses of other ranks, so with a factor of 1 they would never shrink.
                time.sleep(min((time.monotonic() - last) / 2, LONGEST_PAUSE))
            last = time.monotonic()
            # Gloo sends only what the receiver has asked for, through the same connection. So a rank asks first.
            # Behind its own piece, the request would let the two directions take turns.
            goes_on = {sender: _numbers(0) for sender in senders if number < len(buffers[sender])}
            under_way = []
            for sender, flag in goes_on.items():
                under_way.append(group.recv([flag], sender, GOES_ON))
                under_way.append(group.recv([buffers[sender][number]], sender, SNAPSHOT))
            if number < len(outgoing):
                is_wanted = self.awaited in (None, version)
                under_way.append(group.send([_numbers(is_wanted)], receiver, GOES_ON))
                under_way.append(group.send([outgoing[number]], receiver, SNAPSHOT))
                outgoing = outgoing if is_wanted else []
            for work in under_way:
                work.wait()
            senders -= {sender for sender, flag in goes_on.items() if not flag}
        return senders


def exchange_bytes(group: Any, data: bytes, receiver: int, senders: Collection[int]) -> dict[int, bytes]:
    """Sends a short message to ``receiver``, and returns those of ``senders``. All ranks must call it."""
    under_way = begin_sending(group, data, receiver)
    received = {sender: receive_bytes(group, sender) for sender in senders}
    for work in under_way:
        work.wait()
    return received


def _pieces(parcel: torch.Tensor, slot: SnapshotSlot, size: int) -> list[torch.Tensor]:
    """Divides a parcel, and the first ``size`` bytes of a slot, into the messages of a copy."""
    return [piece for data in (parcel, slot.data(0, size)) if len(data) for piece in data.split(PIECE_BYTES)]


def _empty(size: int) -> torch.Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu")


def _tensor_of(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else _empty(0)


def _numbers(*values: int) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.int64, device="cpu")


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
