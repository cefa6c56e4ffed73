"""How two processes prove to each other that they have the same secret, without sending it.

A proof of the secret alone would not do, because a stranger could pass on the proofs of both and stay between them. So
each also signs the addresses at both ends of the connection, which should be the same for both. NAT looks like such a
relay.
"""

from __future__ import annotations

import contextlib
import functools
import hmac
import secrets
import socket
import sys
from collections.abc import Callable, Iterable

from seamark._base.job_settings import REFUSE_RELAYS

RELAYED = "a connection of a rank does not end at another rank"
DIGEST_BYTES = 32
UNSEEN = b"\xff" * DIGEST_BYTES
"""Sent instead of a digest if the kernel or Gloo's transport hides the connections, as in some sandboxes."""

Ends = tuple[tuple[str, int], tuple[str, int]]
"""The address and port at both ends of a connection."""


class Proofs:
    """Creates and verifies the proofs that two processes exchange in one check.

    Args:
        secret: what both should have.
        challenges: the random bytes of both, which prevent the replay of proofs from another check.
        own, peer: the ranks or roles of this process and of the other one.
    """

    def __init__(self, secret: bytes, challenges: Iterable[bytes], own: int | str, peer: int | str) -> None:
        self._key = hmac.digest(secret, b"seamark members" + b"".join(sorted(challenges)), "sha256")
        self._own = own
        self._peer = peer

    def to_send(self, connections: Iterable[Ends] | None) -> bytes:
        """Returns this process's proof: a signed digest of its connections to the peer.

        ``connections`` is None if this process can't inspect them.
        """
        digest = UNSEEN if connections is None else self._sign("connections", sorted(map(sorted, connections)))
        return digest + self._sign("proof", self._own, self._peer, digest)

    def is_genuine(self, received: bytes) -> bool:
        """Whether the peer has made this proof with the secret, for this check."""
        expected = self._sign("proof", self._peer, self._own, received[:DIGEST_BYTES])
        return hmac.compare_digest(received[DIGEST_BYTES:], expected)

    def _sign(self, *values: object) -> bytes:
        return hmac.digest(self._key, repr(values).encode(), "sha256")


def is_relayed(sent: bytes, received: bytes) -> bool:
    """Whether two proofs show that the two ends of a connection see different addresses."""
    digests = {sent[:DIGEST_BYTES], received[:DIGEST_BYTES]}
    return len(digests) > 1 and UNSEEN not in digests


def check_connection(
    connection: socket.socket, secret: bytes, swap: Callable[[bytes], bytes], *, is_server: bool
) -> bool:
    """Exchanges proofs on a new TCP connection, and returns whether it is relayed. The peer must make the same call.

    ``swap`` sends a message on the connection, and returns as many bytes from the peer.

    Raises:
        PermissionError: the peer does not have the secret.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    ends = connection.getsockname()[:2], connection.getpeername()[:2]
    challenge = secrets.token_bytes(DIGEST_BYTES)
    roles = ("server", "client") if is_server else ("client", "server")
    proofs = Proofs(secret, (challenge, swap(challenge)), *roles)
    sent = proofs.to_send([ends])
    received = swap(sent)
    if not proofs.is_genuine(received):
        raise PermissionError("the peer does not have the secret")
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
