"""Makes all ZeroMQ sockets, with their options.

Queue length, message size and linger time are bounded. The reconnect interval is random for each socket, because ZeroMQ
turns its own jitter off when a maximum is set: thousands of peers would reconnect to a restarted daemon at the same
moment. If a peer's host or network is lost, the kernel ends the connection, and ZeroMQ makes a new one. With a key,
every TCP connection is encrypted, and each side identifies the other by its key (CURVE).
"""

from __future__ import annotations

import logging
import random
from typing import Any, NamedTuple

import zmq

from seamark._protocol.codec import MAX_BODY
from seamark._protocol.interfaces import WILDCARDS, bracketed, each_address, host_of, listening_addresses, needs_ipv6
from seamark._protocol.keys import Key
from seamark._protocol.releases import PROPERTY, VERSION

log = logging.getLogger(__name__)

QUEUE_LENGTH = 10_000
"""Messages a socket holds per peer before it drops (PUB, ROUTER) or blocks (DEALER)."""
RECONNECT_MS = (10, 50)
RECONNECT_MAX_MS = 500
HANDSHAKE_MS = 3_000
"""Time for the handshake of a connection. With ZeroMQ's 30 s, a few hundred silent connections block new clients."""
UNACKNOWLEDGED_MS = 2_000
"""A connection ends if sent data is not acknowledged for so long (TCP_USER_TIMEOUT)."""
CONNECT_MS = 1_000
"""Time for one attempt to connect. The kernel alone doubles its pauses, and notices a returned host half a minute
late."""
KEEPALIVE = {zmq.TCP_KEEPALIVE: 1, zmq.TCP_KEEPALIVE_IDLE: 1, zmq.TCP_KEEPALIVE_INTVL: 1, zmq.TCP_KEEPALIVE_CNT: 2}
"""TCP keepalive options: two probes after a second of silence.

Subscribers need them because they send no data that could stay unacknowledged.
"""
HEAD_PING_MS, HEAD_SILENCE_MS = 500, 1_500
"""The heartbeat interval and timeout with several heads, which drop a frozen head before another takes over."""
CONNECTIONS_WAITING = 4_096
"""Connections that the kernel queues for a listener (up to net.core.somaxconn). All agents reconnect at once to a
restarted daemon; with ZeroMQ's 100, most would try again a second later, or be reset."""
IPC_PATH_LIMIT = 107
ZAP_DOMAIN = b"seamark"
"""The authentication domain. If it were empty, ZeroMQ would accept every peer when the ZAP handler is missing."""
_NOBLOCK = int(zmq.NOBLOCK)


def make_socket(context: zmq.Context[Any], kind: int, *, identity: bytes | None = None) -> zmq.Socket[Any]:
    """A socket with the options of all Seamark sockets.

    Args:
        context: made in this process (contexts must not cross a fork).
        kind: ``zmq.ROUTER``, ``zmq.DEALER``, ``zmq.PUB`` or ``zmq.SUB``.
        identity: routing id of a DEALER: the incarnation of its process, so that a restarted peer is a new one.
    """
    socket: zmq.Socket[Any] = context.socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.SNDHWM, QUEUE_LENGTH)
    socket.setsockopt(zmq.RCVHWM, QUEUE_LENGTH)
    socket.setsockopt(zmq.MAXMSGSIZE, MAX_BODY)
    socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    # Not from the global generator: in a worker, that would change the RNG state of the script.
    socket.setsockopt(zmq.RECONNECT_IVL, random.SystemRandom().randint(*RECONNECT_MS))
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MS)
    socket.setsockopt(zmq.BACKLOG, CONNECTIONS_WAITING)
    socket.setsockopt(zmq.TCP_MAXRT, UNACKNOWLEDGED_MS)
    socket.setsockopt(zmq.METADATA, f"{PROPERTY}:{VERSION}".encode())
    for option, value in KEEPALIVE.items():
        socket.setsockopt(option, value)
    if kind == zmq.ROUTER:
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
    if identity is not None:
        socket.setsockopt(zmq.IDENTITY, identity)
    return socket


def connect(socket: zmq.Socket[Any], address: str, key: Key | None = None, server: str = "") -> None:
    """Connects a socket; over TCP with a key, the connection is encrypted and the server must have the right key.

    A cluster with several heads has several addresses, and only the leading head listens. The socket connects to all,
    and sends only where a daemon answers. While none does, it takes no messages.

    Args:
        socket: not connected yet.
        address: one address or several, checked by ``check_address``.
        key: this process's key; None for no encryption.
        server: the public half of the server's key; by default the daemons'.

    Raises:
        ValueError: the address is not valid.
        zmq.ZMQError: the connection can't be made.
    """
    if key is not None and encrypted(address):
        _give(socket, key)
        socket.setsockopt(zmq.CURVE_SERVERKEY, (server or key.daemon).encode())
    heads = each_address(check_address(address))
    if len(heads) > 1:
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.HEARTBEAT_IVL, HEAD_PING_MS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEAD_SILENCE_MS)
    for head in heads:
        socket.setsockopt(zmq.IPV6, int(needs_ipv6(host_of(head))))
        socket.connect(head)


def bind(socket: zmq.Socket[Any], address: str, key: Key | None = None) -> None:
    """Binds a socket; over TCP with a key, it accepts only peers that the ZAP handler of its context allows.

    A host name may have two addresses, one for clients on this host and one for other hosts: the socket is bound to
    both. Its last endpoint is the one for other hosts.

    Args:
        socket: not bound yet.
        address: checked by ``check_address``.
        key: this process's key; None to accept all peers.

    Raises:
        ValueError: the address is not valid.
        zmq.ZMQError: the address can't be used.
    """
    if key is not None and encrypted(address):
        _give(socket, key)
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
    host = host_of(check_address(address))
    if not host or host in WILDCARDS:
        socket.setsockopt(zmq.IPV6, int(host == "::"))
        socket.bind(address)
        return
    port = address.rpartition(":")[2]
    places = listening_addresses(host)
    socket.setsockopt(zmq.IPV6, int(any(":" in place for place in places)))
    if len(places) > 1:
        log.info("%s is %s on this host: listening at %s for other hosts", host, " and ".join(places[1:]), places[0])
    for place in reversed(places):
        socket.bind(f"tcp://{bracketed(place)}:{port}")
        # If the kernel chooses the port, all addresses get the first one's.
        port = socket.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2]


def encrypted(address: str) -> bool:
    """Whether connections to this address use keys; unix sockets are in a private directory and need none."""
    return address.startswith("tcp://")


def new_pair() -> tuple[str, str]:
    """The public and the secret half of a new key."""
    public, secret = zmq.curve_keypair()
    return public.decode(), secret.decode()


def _give(socket: zmq.Socket[Any], key: Key) -> None:
    socket.setsockopt(zmq.CURVE_PUBLICKEY, key.public.encode())
    socket.setsockopt(zmq.CURVE_SECRETKEY, key.secret.encode())


def receive(socket: zmq.Socket[Any]) -> list[bytes] | None:
    """The frames of the next message; None if there is none.

    Frame objects know whether another frame follows. ``recv_multipart()`` asks the socket instead, and takes two to
    three times as long.

    Raises:
        zmq.ZMQError: the socket can't be read.
    """
    received = receive_with_frame(socket)
    return received[0] if received is not None else None


def receive_with_frame(socket: zmq.Socket[Any], *, routed: bool = False) -> tuple[list[bytes], zmq.Frame] | None:
    """Like ``receive``, with the last frame as an object, for ``release_of``. ``routed``: the socket is a ROUTER."""
    recv = socket.recv
    frames: list[bytes] = []
    try:
        if routed:
            frames.append(recv(_NOBLOCK))
        frame = recv(_NOBLOCK, False)
    except zmq.Again:
        return None
    frames.append(frame.bytes)
    while frame.more:
        frame = recv(_NOBLOCK, False)
        frames.append(frame.bytes)
    return frames, frame


def release_of(frame: zmq.Frame) -> str:
    """The release of the sender; empty if it names none, such as a client in another language."""
    return _property(frame, PROPERTY)


def address_of(frame: zmq.Frame) -> str:
    """The sender's address; over a unix socket ``localhost:UID:GID:PID``, from the kernel."""
    return _property(frame, "Peer-Address")


class Received(NamedTuple):
    """A message, and the public half of its sender's key and the sender's address; empty if the connection has none."""

    frames: list[bytes]
    user: str
    address: str
    last: zmq.Frame
    """The last frame of the message, from which ``release_of`` reads the sender's release."""


def receive_signed(socket: zmq.Socket[Any]) -> Received | None:
    """The next message with its sender; None if there is none.

    Raises:
        zmq.ZMQError: the socket can't be read.
    """
    try:
        frame = socket.recv(_NOBLOCK, copy=False)
    except zmq.Again:
        return None
    frames = [frame.bytes]
    user, address = _property(frame, "User-Id"), address_of(frame)
    while frame.more:
        frame = socket.recv(_NOBLOCK, copy=False)
        frames.append(frame.bytes)
    return Received(frames, user, address, frame)


def _property(frame: zmq.Frame, name: str) -> str:
    try:
        return str(frame.get(name))
    except zmq.ZMQError:
        return ""


def check_address(address: str) -> str:
    """Validates and returns an address or a comma-separated list of addresses.

    Raises:
        ValueError: the path of an ``ipc://`` address is too long for the kernel, or the scheme is unknown.
    """
    if len(heads := each_address(address)) > 1:
        for head in heads:
            check_address(head)
        return address
    if address.startswith("ipc://"):
        path = address.removeprefix("ipc://")
        if len(path.encode()) > IPC_PATH_LIMIT:
            raise ValueError(
                f"{path}: a socket path may have {IPC_PATH_LIMIT} bytes, this one has {len(path.encode())}: "
                "choose a shorter run directory"
            )
        return address
    if address.startswith("tcp://"):
        return address
    raise ValueError(f"{address}: an address begins with ipc:// or tcp://")
