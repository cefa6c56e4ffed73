"""Sends a packed state from one rank to another over Gloo, in large messages with a checksum.

Tensors may be on any device, and arrive in the host's memory.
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
from seamark._torch.group import host_group, own_rank

MESSAGE_BYTES = 32 << 20
"""Large tensors travel in pieces of this size. Smaller tensors travel together: about 100 single messages took 0.1 to
0.9 s."""
MESSAGES_TOGETHER = 8


class TransferError(RuntimeError):
    """A state arrived with other bytes than were sent."""


def exchange(routes: Iterable[tuple[int, int]], state_for: Callable[[int], object]) -> dict[int, Any]:
    """Sends states between ranks, and returns those that this rank has received, by source.

    Args:
        routes: pairs of a source and another rank, its target. They are the same on all ranks, and are done in order.
        state_for: called on the source with the target; returns the packed state.
    """
    rank, received = own_rank(), {}
    for source, target in routes:
        if rank == source:
            send_state(state_for(target), target)
        elif rank == target:
            received[source] = Receiver(source).state()
    return received


def send_state(state: object, to: int) -> None:
    """Sends a packed state to rank ``to``, which receives it with a `Receiver`."""
    skeleton, tensors = pack(state)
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
    """A packed state that another rank sends. It arrives in the background, while this rank builds its objects.

    Args:
        source: the rank that sends it.
        parameters: memory for some of the tensors, by their two keys in the state. It is used where it fits.
    """

    def __init__(self, source: int, parameters: Mapping[str, Mapping[str, torch.Tensor]] | None = None) -> None:
        self._source = source
        header = _receive(torch.empty(_receive_number(source), dtype=torch.uint8, device="cpu"), source)
        skeleton = msgpack.unpackb(header.numpy().tobytes())
        # The system adds memory to these tensors where it is written to.
        tensors: list[torch.Tensor] = []
        self._state: Any = unpack(skeleton, tensors.append)
        tensors = self._with_own(tensors, parameters or {})
        self._groups = _together(_messages(tensors))
        self._under_way = self._expect_next()

    def _with_own(
        self, tensors: list[torch.Tensor], parameters: Mapping[str, Mapping[str, torch.Tensor]]
    ) -> list[torch.Tensor]:
        """Puts tensors of this rank into the state, in place of those that were to be filled."""
        own: dict[int, torch.Tensor] = {}
        for name, given in parameters.items():
            for key, tensor in given.items():
                empty = self._state[name][key]
                fits = (tensor.dtype, tensor.shape, tensor.device) == (empty.dtype, empty.shape, empty.device)
                if fits and tensor.is_contiguous():
                    own[id(empty)] = self._state[name][key] = tensor
        return [own.get(id(tensor), tensor) for tensor in tensors]

    def state(self) -> Any:
        """The whole state.

        Raises:
            TransferError: it arrived with other bytes than were sent.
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
        """The next messages: their pieces, their memory, and the transfers."""
        group = [(pieces, _arriving(pieces)) for pieces in next(self._groups, [])]
        return [(pieces, message, dist.irecv(message, self._source, group=host_group())) for pieces, message in group]


def broadcast(tensors: list[torch.Tensor], source: int) -> None:
    """Gives all ranks the content of one rank's tensors, in one message."""
    pieces = [bytes_of(tensor) for tensor in tensors]
    message = _joined(pieces)
    dist.broadcast(message, source, group=host_group())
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
    """One message in the host's memory. A single piece that is there already is not copied."""
    if len({piece.device for piece in pieces}) > 1:
        pieces = [piece.cpu() for piece in pieces]
    return (pieces[0] if len(pieces) == 1 else torch.cat(pieces)).cpu()


def _arriving(pieces: list[torch.Tensor]) -> torch.Tensor:
    """Memory for a message: that of its tensor, if it has only one."""
    return pieces[0] if len(pieces) == 1 else torch.empty(sum(map(len, pieces)), dtype=torch.uint8, device="cpu")


def _messages(tensors: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """The bytes of all tensors, as the pieces that each message consists of."""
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
    """Groups of messages that are under way at the same time."""
    while group := list(itertools.islice(messages, MESSAGES_TOGETHER)):
        yield group
