"""Finds out whether a ZeroMQ listener uses keys, without having one.

ZMTP 3 begins with an unencrypted greeting of 64 bytes that names the security mechanism (rfc.zeromq.org/spec/37). A
daemon sends nothing else to a peer without a key, or with the wrong one.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Literal

from seamark._protocol.interfaces import each_address

Mechanism = Literal["", "NULL", "CURVE"]
TIMEOUT = 1.0
SIGNATURE = b"\xff" + bytes(8) + b"\x7f"
VERSION = b"\x03\x00"
MECHANISM = slice(12, 32)
"""The position of the zero-padded mechanism name in the ZMTP greeting."""


def security_mechanism(address: str, timeout: float = TIMEOUT) -> Mechanism:
    """``CURVE`` if the listener at a tcp address uses keys, ``NULL`` if not; empty if it does not speak ZMTP 3.

    Of several addresses, the first listener counts.
    """
    if len(heads := each_address(address)) > 1:
        found: Iterator[Mechanism] = (security_mechanism(head, timeout) for head in heads)
        return next(filter(None, found), "")
    if not address.startswith("tcp://"):
        return ""
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout) as connection:
            # Not the whole greeting: the listener closes the connection if the mechanism is not its own.
            connection.sendall(SIGNATURE + VERSION)
            greeting = b""
            while len(greeting) < MECHANISM.stop:
                part = connection.recv(64)
                if not part:
                    return ""
                greeting += part
    except (OSError, UnicodeError):  # UnicodeError: this can't be the name of a host
        return ""
    name = greeting[MECHANISM].rstrip(b"\0")
    known: dict[bytes, Mechanism] = {b"NULL": "NULL", b"CURVE": "CURVE"}
    return known.get(name, "") if greeting.startswith(SIGNATURE[:1]) else ""
