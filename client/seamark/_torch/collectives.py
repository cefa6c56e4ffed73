"""Runs collectives along the tree of ``rank_tree``, as point-to-point messages in a Gloo group.

Gloo's own collectives need a connection between every two ranks.
"""

from __future__ import annotations

import struct
from typing import Any

import torch

from seamark._base.rank_tree import Exchange, children_of, decode, encode, parent_of, subtree_of
from seamark._torch.distributed import count_own_collective

TAG = 0x5EA_3A2C
"""Keeps these messages apart from a transfer that is under way, and from the script's in the default group."""
FIRST_BYTES = 256
"""The size of the first part of each message. It has the length and, for a vote, all the content."""
_LENGTH = struct.Struct("<Q")


def all_reduce(group: Any, own: Any, exchange: Exchange) -> Any:
    """Merges the values of all ranks, and returns the answer for this rank's subtree."""
    rank, size = group.rank(), group.size()
    count_own_collective(group)
    children = children_of(rank, size)
    merged = exchange.merge([own, *(decode(receive_bytes(group, child)) for child in children)])
    if rank:
        send_bytes(group, encode(merged), parent_of(rank))
        answer = decode(receive_bytes(group, parent_of(rank)))
    else:
        answer = exchange.conclude(merged)
    # The largest subtree has the longest way.
    for child in reversed(children):
        part = exchange.narrow(answer, child - rank, subtree_of(child, size).stop - rank)
        send_bytes(group, encode(part), child)
    return answer


def broadcast(group: Any, tensor: torch.Tensor) -> None:
    """Overwrites a contiguous CPU tensor with that of rank 0."""
    rank = group.rank()
    if rank:
        group.recv([tensor], parent_of(rank), TAG).wait()
    for child in reversed(children_of(rank, group.size())):
        group.send([tensor], child, TAG).wait()


def begin_sending(group: Any, data: bytes, to: int) -> list[Any]:
    """Starts to send what `receive_bytes` returns, and returns the operations to wait for."""
    whole = bytearray(_LENGTH.pack(len(data)) + data).ljust(FIRST_BYTES, b"\0")
    message = torch.frombuffer(whole, dtype=torch.uint8)
    parts = [message] if len(whole) == FIRST_BYTES else [message[:FIRST_BYTES], message[FIRST_BYTES:]]
    return [group.send([part], to, TAG) for part in parts]


def send_bytes(group: Any, data: bytes, to: int) -> None:
    """Sends ``data``, and waits until the other rank takes it."""
    for work in begin_sending(group, data, to):
        work.wait()


def receive_bytes(group: Any, source: int) -> bytes:
    """Waits for the next message of a rank."""
    first = _receive(group, FIRST_BYTES, source)
    end = _LENGTH.size + _LENGTH.unpack_from(first)[0]
    rest = _receive(group, end - FIRST_BYTES, source) if end > FIRST_BYTES else b""
    return bytes(first[_LENGTH.size : end] + rest)


def _receive(group: Any, size: int, source: int) -> bytearray:
    data = bytearray(size)
    group.recv([torch.frombuffer(data, dtype=torch.uint8)], source, TAG).wait()
    return data
