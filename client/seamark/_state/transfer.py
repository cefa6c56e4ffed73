"""Sends a packed state from one rank to another over Gloo, in large messages with a checksum.

Tensors may be on any device, and are received in CPU memory.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgpack
import torch
import torch.distributed as dist

from seamark._state.checksums import content_of
from seamark._state.encoding import bytes_of, pack, unpack
from seamark._torch import collectives
from seamark._torch.group import connect, host_group, own_rank

MESSAGE_BYTES = 32 << 20
"""The chunk size for large tensors. Small tensors are batched, as about 100 separate messages took 0.1 to 0.9 s."""
MESSAGES_TOGETHER = 8


class TransferError(RuntimeError):
    """Raised when the checksum of a received state differs from the sender's."""


def exchange(
    routes: Iterable[tuple[int, int]],
    state_for: Callable[[int], object],
    places_for: Callable[[int], Mapping[str, Mapping[str, torch.Tensor]]] = lambda source: {},
) -> dict[int, Any]:
    """Sends states between ranks, and returns the states that this rank received, keyed by source rank.

    Args:
        routes: (source, target) pairs of distinct ranks, processed in order. All ranks must pass the same routes.
        state_for: called on the source with the target; returns the packed state.
        places_for: called on the target with the source; returns the ``parameters`` of a `Receiver`.
    """
    rank, received = own_rank(), {}
    for source, target in routes:
        if rank == source:
            send_state(state_for(target), target)
        elif rank == target:
            received[source] = Receiver(source, places_for(source)).state()
    return received


def send_state(state: object, to: int) -> None:
    """Sends a packed state to rank ``to``, which receives it with a `Receiver`."""
    skeleton, tensors = pack(state)
    connect([to])
    header = torch.frombuffer(bytearray(msgpack.packb(skeleton)), dtype=torch.uint8)
    _send_number(len(header), to)
    _send(header, to)
    total = 0
    for group in _together(_messages(tensors)):
        messages = [_joined(pieces) for pieces in group]
        works = [dist.isend(message, to, group=host_group()) for message in messages]
        # Computed while the messages are on their way.
        total += sum(content_of(message).checksum for message in messages)
        for work in works:
            work.wait()
    _send_number(total % 2**63, to)


class Receiver:
    """Receives a packed state from another rank.

    The first messages arrive in the background, so this rank can build its objects before it calls `state`.

    Args:
        source: the sending rank.
        parameters: existing tensors to receive into, keyed by object name and then by tensor name. A tensor is used
            only if it is contiguous, on the CPU, and has the right dtype and shape.
    """

    def __init__(self, source: int, parameters: Mapping[str, Mapping[str, torch.Tensor]] | None = None) -> None:
        self._source = source
        connect([source])
        header = _receive(torch.empty(_receive_number(source), dtype=torch.uint8, device="cpu"), source)
        skeleton = msgpack.unpackb(header.numpy().tobytes())
        # The kernel allocates the pages of these tensors only when they are first written.
        tensors: list[torch.Tensor] = []
        self._state: Any = unpack(skeleton, tensors.append)
        tensors = self._with_own(tensors, parameters or {})
        self._groups = _together(_messages(tensors))
        self._under_way = self._expect_next()

    def _with_own(
        self, tensors: list[torch.Tensor], parameters: Mapping[str, Mapping[str, torch.Tensor]]
    ) -> list[torch.Tensor]:
        """Replaces empty receive buffers with matching tensors from ``parameters``, and returns all the buffers."""
        own: dict[int, torch.Tensor] = {}
        for name, given in parameters.items():
            for key, tensor in given.items():
                if (empty := self._state[name].get(key)) is None:  # an optional part of a wrapper
                    continue
                fits = (tensor.dtype, tensor.shape, tensor.device) == (empty.dtype, empty.shape, empty.device)
                if fits and tensor.is_contiguous():
                    own[id(empty)] = self._state[name][key] = tensor
        return [own.get(id(tensor), tensor) for tensor in tensors]

    def state(self) -> Any:
        """Waits for the transfer to complete, and returns the packed state.

        Raises:
            TransferError: the checksum of the received tensors differs from the sender's.
        """
        total = 0
        while self._under_way:
            for pieces, message, work in self._under_way:
                work.wait()
                total += content_of(message).checksum
                for piece, received in zip(pieces, message.split([len(piece) for piece in pieces]), strict=True):
                    if piece.data_ptr() != received.data_ptr():
                        piece.copy_(received)
            self._under_way = self._expect_next()
        if _receive_number(self._source) != total % 2**63:
            raise TransferError(f"the state of rank {self._source} arrived with other bytes than were sent")
        return self._state

    def _expect_next(self) -> list[tuple[list[torch.Tensor], torch.Tensor, Any]]:
        """Posts ``irecv`` for the next group of messages, and returns (destinations, buffer, work handle) for each."""
        group = [(pieces, _arriving(pieces)) for pieces in next(self._groups, [])]
        return [(pieces, message, dist.irecv(message, self._source, group=host_group())) for pieces, message in group]


def broadcast(tensors: list[torch.Tensor]) -> None:
    """Broadcasts ``tensors`` in place from rank 0, as a single message."""
    pieces = [bytes_of(tensor) for tensor in tensors]
    message = _joined(pieces)
    collectives.broadcast(host_group(), message)
    # One copy to the GPU costs less than one for each tensor.
    arrived = message.to(tensors[0].device)
    for tensor, received in zip(tensors, arrived.split([len(piece) for piece in pieces]), strict=True):
        tensor.copy_(received.clone().view(tensor.dtype).view(tensor.shape))


def _send(tensor: torch.Tensor, to: int) -> None:
    dist.send(tensor, to, group=host_group())


def _receive(into: torch.Tensor, source: int) -> torch.Tensor:
    dist.recv(into, source, group=host_group())
    return into


def _send_number(number: int, to: int) -> None:
    _send(torch.tensor([number], device="cpu"), to)


def _receive_number(source: int) -> int:
    return int(_receive(torch.empty(1, dtype=torch.int64, device="cpu"), source))


def _joined(pieces: list[torch.Tensor]) -> torch.Tensor:
    """Concatenates ``pieces`` into one CPU tensor. A single piece that is already on the CPU is not copied."""
    if len({piece.device for piece in pieces}) > 1:
        pieces = [piece.cpu() for piece in pieces]
    return (pieces[0] if len(pieces) == 1 else torch.cat(pieces)).cpu()


def _arriving(pieces: list[torch.Tensor]) -> torch.Tensor:
    """Returns the receive buffer for a message. A message with a single piece is received in place."""
    return pieces[0] if len(pieces) == 1 else torch.empty(sum(map(len, pieces)), dtype=torch.uint8, device="cpu")


def _messages(tensors: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yields the byte tensors that make up each message. Large tensors are split, and small ones are batched."""
    small: list[torch.Tensor] = []
    for tensor in tensors:
        if not tensor.numel():
            continue
        data = bytes_of(tensor)
        if len(data) >= MESSAGE_BYTES // 8:
            yield from ([piece] for piece in data.split(MESSAGE_BYTES))
            continue
        small.append(data)
        if sum(map(len, small)) >= MESSAGE_BYTES:
            yield small
            small = []
    if small:
        yield small


def _together(messages: Iterator[list[torch.Tensor]]) -> Iterator[list[list[torch.Tensor]]]:
    """Yields groups of messages that are in flight at the same time."""
    while group := list(itertools.islice(messages, MESSAGES_TOGETHER)):
        yield group
