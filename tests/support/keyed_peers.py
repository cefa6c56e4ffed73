"""Peers that send messages to a suite with keys, and what its daemons count of them."""

from __future__ import annotations

from typing import Any

import zmq

from seamark._protocol.codec import decode, encode
from seamark._protocol.keys import Key
from seamark._protocol.messages import (
    Message,
    Refused,
)
from seamark._protocol.sockets import connect, make_socket
from support.suite import Suite


class Peer:
    """Somebody with a key, who talks to the suite's daemons on standing connections."""

    def __init__(self, cluster: Suite, key: Key) -> None:
        self._context: zmq.Context[Any] = zmq.Context()
        self.sockets = {}
        for daemon, kind in (("LIGHTHOUSE_ADDRESS", zmq.DEALER), ("COORDINATOR_ADDRESS", zmq.DEALER)):
            self.sockets[daemon.split("_")[0].lower()] = self._connected(kind, cluster.env[f"SEAMARK_{daemon}"], key)
        self.events = self._connected(zmq.SUB, cluster.env["SEAMARK_LIGHTHOUSE_EVENTS"], key)
        self.events.subscribe(b"")

    def _connected(self, kind: int, address: str, key: Key) -> zmq.Socket[Any]:
        socket = make_socket(self._context, kind)
        connect(socket, address, key)
        return socket

    def tell(self, daemon: str, message: Message) -> None:
        self.sockets[daemon].send_multipart(encode(message))

    def ask(self, daemon: str, message: Message) -> Message:
        """The answer to this message, whatever came before."""
        socket = self.sockets[daemon]
        while socket.poll(0):
            socket.recv_multipart()
        self.tell(daemon, message)
        assert socket.poll(20_000), f"no answer to {message}"
        return decode(socket.recv_multipart())

    def heard(self) -> bool:
        """Whether any daemon has said anything."""
        return any(socket.poll(0) for socket in (*self.sockets.values(), self.events))

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *exception: object) -> None:
        self._context.destroy(linger=0)


def not_allowed(answer: Message) -> str:
    """The sentence of a refusal."""
    assert isinstance(answer, Refused), answer
    assert answer.code == "NOT_ALLOWED"
    return answer.reason


def counts(cluster: Suite) -> dict[str, dict[str, int]]:
    """What has been refused so far, by who refused it."""
    status = cluster.status()
    found = {daemon: dict(status[daemon]["dropped"]) for daemon in ("lighthouse", "coordinator")}
    return found | {node["node"]: node["refused"] for node in status["coordinator"]["nodes"]}
