"""Checks that a connection in a Gloo group leads to a process with the job's secret, before anything travels on it.

Gloo takes each address that it finds in the store, and each process that connects at the right moment. A proof of the
secret alone would not do, because such a process could pass on the proofs of two ranks and stay between them. So each
rank also signs the addresses at both ends, which should be the same for both ranks. NAT looks like such a process, so
by default that only gives a warning.

Gloo never replaces a connection, so one check is enough, and what follows costs nothing more. It is not encrypted.
"""

from __future__ import annotations

import contextlib
import functools
import hmac
import logging
import os
import secrets
import socket
import struct
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from seamark._base.job_settings import JOB_SECRET, REFUSE_RELAYS
from seamark._torch.gloo_sockets import GlooLoop

RELAYED = "a connection of a rank does not end at another rank"
DIGEST_BYTES = 32
UNSEEN = b"\xff" * DIGEST_BYTES
"""Sent instead of a digest if the kernel or Gloo's transport hides the connections, as in some sandboxes."""
_SEGMENTS_SENT = struct.Struct("=156xI")
"""``tcpi_data_segs_out`` of ``struct tcp_info`` (linux/tcp.h)."""

Ends = tuple[tuple[str, int], tuple[str, int]]
"""The address and port at both ends of a connection."""


class StrangerError(RuntimeError):
    """A process group may have a member that does not belong to the job, so nothing is sent in it."""


class Proofs:
    """Creates and verifies the proofs of the job secret that two ranks exchange in one check.

    Args:
        secret: the job's secret.
        challenges: the random bytes of both ranks, which prevent the replay of proofs from another check.
        rank, peer: this process's rank, and the other one.
    """

    def __init__(self, secret: bytes, challenges: Iterable[bytes], rank: int, peer: int) -> None:
        self._key = hmac.digest(secret, b"seamark members" + b"".join(sorted(challenges)), "sha256")
        self._rank, self._peer = rank, peer

    def to_send(self, connections: Iterable[Ends] | None) -> bytes:
        """Returns this rank's proof: a signed digest of its connections to the peer.

        ``connections`` is None if this rank can't inspect them.
        """
        digest = UNSEEN if connections is None else self._sign("connections", sorted(map(sorted, connections)))
        return digest + self._sign("proof", self._rank, self._peer, digest)

    def refusal(self, sent: bytes, received: bytes) -> str:
        """Why the connection must not be used, given the two proofs; empty if it leads to a rank of the job."""
        expected = self._sign("proof", self._peer, self._rank, received[:DIGEST_BYTES])
        if not hmac.compare_digest(received[DIGEST_BYTES:], expected):
            return (
                f"the process in the place of rank {self._peer} does not have this job's secret. If you set "
                f"{JOB_SECRET} yourself, give all ranks the same value. Otherwise close the job's ports to strangers"
            )
        if is_relayed(sent, received) and REFUSE_RELAYS.read():
            return f"{RELAYED}, and {REFUSE_RELAYS} is set. Close the job's ports to strangers, or unset it behind NAT"
        return ""

    def _sign(self, *values: object) -> bytes:
        return hmac.digest(self._key, repr(values).encode(), "sha256")


def is_relayed(sent: bytes, received: bytes) -> bool:
    """Whether two proofs show that the two ends of a connection see different addresses."""
    digests = {sent[:DIGEST_BYTES], received[:DIGEST_BYTES]}
    return len(digests) > 1 and UNSEEN not in digests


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
    if refusal := proofs.refusal(sent, received):
        raise StrangerError(f"Seamark exchanges no state with the other ranks: {refusal} (docs/operate/security.md)")
    if not are_seen:
        _warn_of_unseen_connections()
    return is_relayed(sent, received)


@functools.cache
def warn_of_relay() -> None:
    """Tells the user once that a connection is relayed."""
    # The script's logging may write to a file, and this has to reach the terminal.
    with contextlib.suppress(OSError, ValueError):
        sys.stderr.write(
            f"seamark: warning: the ranks have proved the job's secret, but {RELAYED}. That is normal behind NAT or a "
            f"proxy, which can read and change the states that pass it. To refuse that, set {REFUSE_RELAYS}=1\n"
        )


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
