"""Finds out whether a daemon accepts a key.

A daemon says nothing to a peer with a wrong key. But its greeting shows that it runs, and the handshake then fails or
never ends.
"""

from __future__ import annotations

from typing import Any

import zmq

from seamark._protocol.keys import Key
from seamark._protocol.sockets import HANDSHAKE_MS, connect, make_socket
from seamarkd.remote.zmtp_greeting import security_mechanism

KEY_ADVICE = (
    "it is revoked or from another cluster, so copy this host's key from the head again (seamark keys list and seamark "
    "keys add there)"
)


def key_refusal(address: str, key: Key | None) -> str:
    """Returns an error message if a daemon runs at ``address`` and rejects ``key``, else an empty string."""
    if key is None or security_mechanism(address) != "CURVE" or _completes_handshake(address, key):
        return ""
    # The daemon may have ended during the handshake.
    return f"the head's port answers, but the key {key.name} is not accepted" if security_mechanism(address) else ""


def _completes_handshake(address: str, key: Key) -> bool:
    context: zmq.Context[Any] = zmq.Context()
    try:
        socket = make_socket(context, zmq.DEALER)
        successes = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        connect(socket, address, key)
        return bool(successes.poll(HANDSHAKE_MS))
    finally:
        context.destroy(linger=0)
