"""Checks that a new Gloo group connects only processes that have the job's secret, before anything travels in it.

Gloo takes each address that it finds in the store, and each process that connects at the right moment. A proof of the
secret alone would not do, because such a process could pass on the proofs of two ranks and stay between them. So each
rank also signs its connections, and each connection should be signed at both of its ends. NAT looks like such a
process, so by default that only gives a warning.

Gloo never replaces a connection, so one check is enough, and what follows costs nothing more. It is not encrypted.
"""

from __future__ import annotations

import contextlib
import functools
import hmac
import logging
import operator
import os
import secrets
import socket
import struct
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from seamark._base.job_settings import JOB_SECRET, REFUSE_RELAYS
from seamark._torch.gloo_sockets import GlooLoop

RELAYED = "a connection of a rank does not end at another rank"
DIGEST_BYTES = 32
UNSEEN = b"\xff" * DIGEST_BYTES
"""Sent instead of a digest if the kernel or Gloo's transport hides the connections, as in some sandboxes."""
_SEGMENTS_SENT = struct.Struct("=156xI")
"""``tcpi_data_segs_out`` of ``struct tcp_info`` (linux/tcp.h)."""

Ends = Sequence[tuple[str, int]]
"""The address and port at both ends of a connection."""


class StrangerError(RuntimeError):
    """A process group may have a member that does not belong to the job, so nothing is sent in it."""


class Proofs:
    """Creates and verifies one rank's proofs of the job secret for a single membership check.

    Args:
        secret: the job's secret.
        challenges: each rank's random bytes, which prevent the replay of proofs from another check.
        rank: this process's rank.
    """

    def __init__(self, secret: bytes, challenges: Sequence[bytes], rank: int) -> None:
        self._key = hmac.digest(secret, b"seamark members" + b"".join(challenges), "sha256")
        self._rank, self._size = rank, len(challenges)

    def to_send(self, connections: Iterable[Ends] | None) -> list[bytes]:
        """Returns a proof for each rank: a signed digest of this rank's connections.

        ``connections`` is None if this rank can't inspect them.
        """
        signed = (self._sign("connection", sorted(ends)) for ends in connections or ())
        digest = UNSEEN if connections is None else _xor(signed).to_bytes(DIGEST_BYTES)
        return [digest + self._sign("proof", self._rank, to, digest) for to in range(self._size)]

    def refusal(self, received: Sequence[bytes]) -> str:
        """Why the group must not be used, given what each rank has sent; empty if it is the job's."""
        digests = [proof[:DIGEST_BYTES] for proof in received]
        for rank, (digest, proof) in enumerate(zip(digests, received, strict=True)):
            if not hmac.compare_digest(proof[DIGEST_BYTES:], self._sign("proof", rank, self._rank, digest)):
                return (
                    f"the process in the place of rank {rank} does not have this job's secret. If you set "
                    f"{JOB_SECRET} yourself, give all ranks the same value. Otherwise close the job's ports to "
                    "strangers"
                )
        if is_relayed(received) and REFUSE_RELAYS.read():
            return f"{RELAYED}, and {REFUSE_RELAYS} is set. Close the job's ports to strangers, or unset it behind NAT"
        return ""

    def _sign(self, *values: object) -> bytes:
        return hmac.digest(self._key, repr(values).encode(), "sha256")


def is_relayed(received: Sequence[bytes]) -> bool:
    """Whether the ranks' proofs show a connection whose two ends see different addresses."""
    digests = [proof[:DIGEST_BYTES] for proof in received]
    # A connection between two ranks is in the digests of both, where it cancels out.
    return UNSEEN not in digests and _xor(digests) != 0


def job_secret() -> bytes:
    """Returns the job's secret, or empty bytes if it has none."""
    return os.fsencode(os.environ.get(JOB_SECRET.name, ""))


def check_members(group: Any, loops: Sequence[GlooLoop]) -> None:
    """Verifies that all members of a new group know the job's secret.

    Must be called on all ranks. ``loops`` are the group's Gloo event loops.

    Raises:
        StrangerError: it is not sure that the group has only ranks of the job.
    """
    size, challenge = group.size(), secrets.token_bytes(DIGEST_BYTES)
    # Gloo has connections of their own for each interface, and its collectives use these in turn.
    interfaces = len([name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]) or 1
    for _ in range(interfaces):
        challenges = _swap([challenge] * size, group)
    challenges[group.rank()] = challenge
    proofs, connections = Proofs(job_secret(), challenges, group.rank()), _in_use(loops)
    are_seen = len(connections) >= interfaces * (size - 1)
    received = _swap(proofs.to_send(connections if are_seen else None), group)
    if refusal := proofs.refusal(received):
        raise StrangerError(f"Seamark exchanges no state with the other ranks: {refusal} (docs/operate/security.md)")
    if not are_seen:
        _warn_of_unseen_connections()
    elif is_relayed(received) and group.rank() == 0:
        _warn_of_relay()


@functools.cache
def _warn_of_relay() -> None:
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


def _swap(messages: list[bytes], group: Any) -> list[bytes]:
    """Exchanges one message with each rank by all-to-all. Messages have equal sizes, so they need no parsing."""
    sent = torch.frombuffer(bytearray(b"".join(messages)), dtype=torch.uint8)
    received = torch.empty_like(sent)
    dist.all_to_all_single(received, sent, group=group)
    return [bytes(row) for row in received.view(len(messages), -1).tolist()]


def _in_use(loops: Iterable[GlooLoop]) -> list[Ends]:
    """The connections on which Gloo has sent something. A stranger who has only connected is no reason to refuse."""
    found: list[Ends] = []
    for connection in (connection for loop in loops for connection in loop.connections()):
        try:
            with connection.borrowed() as connected:
                counters = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SEGMENTS_SENT.size)
                if _SEGMENTS_SENT.unpack(counters)[0]:
                    found.append([connected.getsockname()[:2], connected.getpeername()[:2]])
        except (OSError, struct.error):
            continue
    return found


def _xor(digests: Iterable[bytes]) -> int:
    return functools.reduce(operator.xor, map(int.from_bytes, digests), 0)
