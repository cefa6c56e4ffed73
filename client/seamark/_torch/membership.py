"""Checks that a connection in a Gloo group leads to a process with the job's secret, before anything travels on it.

Gloo takes each address that it finds in the store, and each process that connects at the right moment. NAT looks like a
relay, so by default a relay only gives a warning.

Gloo never replaces a connection, so one check is enough, and what follows costs nothing more. It is not encrypted.
"""

from __future__ import annotations

import functools
import logging
import os
import secrets
import socket
import struct
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from seamark._base.job_settings import JOB_SECRET, REFUSE_RELAYS
from seamark._base.proofs import DIGEST_BYTES, RELAYED, Ends, Proofs, is_relayed
from seamark._torch.gloo_sockets import GlooLoop

_SEGMENTS_SENT = struct.Struct("=156xI")
"""``tcpi_data_segs_out`` of ``struct tcp_info`` (linux/tcp.h)."""


class StrangerError(RuntimeError):
    """A process group may have a member that does not belong to the job, so nothing is sent in it."""


def refusal_of(proofs: Proofs, peer: int, sent: bytes, received: bytes) -> str:
    """Why the connection to a rank must not be used, given the two proofs; empty if it leads to a rank of the job."""
    if not proofs.is_genuine(received):
        return (
            f"the process in the place of rank {peer} does not have this job's secret. If you set "
            f"{JOB_SECRET} yourself, give all ranks the same value. Otherwise close the job's ports to strangers"
        )
    if is_relayed(sent, received) and REFUSE_RELAYS.read():
        return f"{RELAYED}, and {REFUSE_RELAYS} is set. Close the job's ports to strangers, or unset it behind NAT"
    return ""


def job_secret() -> bytes:
    """Returns the job's secret, or empty bytes if it has none."""
    return os.fsencode(os.environ.get(JOB_SECRET.name, ""))


def check_peer(group: Any, peer: int, loops: Sequence[GlooLoop]) -> bool:
    """Connects to a rank, and verifies that it knows the job's secret. Returns whether the connection is relayed.

    The peer must make the same call. ``loops`` are the group's Gloo event loops. Without a secret, it only connects.

    Raises:
        StrangerError: it is not sure that the peer is a rank of the job.
    """
    before, challenge = _segments_sent(loops), secrets.token_bytes(DIGEST_BYTES)
    # Gloo has a connection for each interface, and chooses among them by the tag.
    interfaces = len([name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]) or 1
    for tag in range(interfaces):
        theirs = _swap(group, peer, challenge, tag)
    if not job_secret():
        return False
    # If Gloo has connected all ranks at once, it has sent one greeting on some of the connections.
    unused = {ends: count for ends, count in _segments_sent(loops).items() if before.get(ends, 0) <= 1}
    connections = [ends for ends, count in unused.items() if count > before.get(ends, 0)]
    proofs = Proofs(job_secret(), (challenge, theirs), group.rank(), peer)
    are_seen = len(connections) >= interfaces
    sent = proofs.to_send(connections if are_seen else None)
    received = _swap(group, peer, sent, 0)
    if refusal := refusal_of(proofs, peer, sent, received):
        raise StrangerError(f"Seamark exchanges no state with the other ranks: {refusal} (docs/operate/security.md)")
    if not are_seen:
        _warn_of_unseen_connections()
    return is_relayed(sent, received)


@functools.cache
def _warn_of_unseen_connections() -> None:
    logging.getLogger("seamark").warning(
        "this kernel or Gloo's transport does not show a rank's connections. The ranks have proved the job's secret, "
        "but a process that relays their traffic would not be noticed (docs/operate/security.md)"
    )


def _swap(group: Any, peer: int, message: bytes, tag: int) -> bytes:
    """Exchanges one message with a rank. Both have the same size, so they need no parsing."""
    received = bytearray(len(message))
    sending = group.send([torch.frombuffer(bytearray(message), dtype=torch.uint8)], peer, tag)
    group.recv([torch.frombuffer(received, dtype=torch.uint8)], peer, tag).wait()
    sending.wait()
    return bytes(received)


def _segments_sent(loops: Iterable[GlooLoop]) -> dict[Ends, int]:
    """The TCP segments with data that each connection has sent. A stranger who has only connected has got none."""
    found: dict[Ends, int] = {}
    for connection in (connection for loop in loops for connection in loop.connections()):
        try:
            with connection.borrowed() as connected:
                counters = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SEGMENTS_SENT.size)
                ends = connected.getsockname()[:2], connected.getpeername()[:2]
                found[ends] = _SEGMENTS_SENT.unpack(counters)[0]
        except (OSError, struct.error):
            continue
    return found
