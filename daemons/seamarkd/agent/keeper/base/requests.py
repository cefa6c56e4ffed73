"""Parsing and validation of the agent's requests. An invalid value raises `Refused` with an explanation."""

from __future__ import annotations

import errno
import json
import os
from typing import Any

Message = dict[str, Any]

STORE_SLOT = "store"
"""The slot of a job's TCPStore service. The slot of a worker is its member's name."""

MAX_PACKET_BYTES = 1 << 20
# The kernel limits a packet by net.core.wmem_max, to 416 KiB by default. A longer request is written to a file in
# memory, whose descriptor is sent with an empty packet.
MAX_REQUEST_BYTES = 16 << 20


def explained(error: OSError) -> str:
    """Format an OSError for users. For E2BIG, explain which limit was exceeded."""
    if error.errno != errno.E2BIG:
        return str(error)
    return (
        "the job's arguments and environment are too long for a new program: Linux allows a quarter of the stack limit "
        "(ulimit -s) for all of them, at most 6 MiB, and 128 KiB for each; put file names into a file"
    )


class Refused(Exception):
    """Raised to reject a request. The agent receives the error code and the message."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


def attached(file: int) -> bytes:
    """The text of a request that was sent as a file."""
    size = os.fstat(file).st_size
    if size > MAX_REQUEST_BYTES:
        raise Refused("too_large", f"a request may have at most {MAX_REQUEST_BYTES} bytes")
    with open(os.dup(file), "rb") as content:
        content.seek(0)
        return content.read(MAX_REQUEST_BYTES)


def parse(packet: bytes, limit: int = MAX_PACKET_BYTES) -> Message:
    if len(packet) > limit:
        raise Refused("too_large", f"a request may have at most {limit} bytes")
    try:
        request = json.loads(packet)
    except (ValueError, RecursionError) as error:
        raise Refused("malformed", f"the packet is not one JSON object: {error}") from error
    if not isinstance(request, dict):
        raise Refused("malformed", "the packet is not one JSON object")
    return request


def integer(request: Message, name: str, least: int, most: int) -> int:
    value = request.get(name)
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise Refused("malformed", f"{name} must be an integer from {least} to {most}")
    return value


def is_text(value: object) -> bool:
    if not isinstance(value, str) or "\0" in value:
        return False
    try:
        os.fsencode(value)
    except UnicodeEncodeError:
        return False
    return True


def text(request: Message, name: str) -> str:
    value = request.get(name)
    if not is_text(value) or not value:
        raise Refused("malformed", f"{name} must be a string, not empty and without NUL characters")
    return str(value)


def process_key(request: Message) -> tuple[str, str]:
    return text(request, "slot"), text(request, "incarnation")


def flag(request: Message, name: str, default: bool = False) -> bool:
    value = request.get(name, default)
    if not isinstance(value, bool):
        raise Refused("malformed", f"{name} must be true or false")
    return value


def environment(request: Message) -> dict[str, str]:
    env = request.get("env")
    if not isinstance(env, dict) or not all(
        is_text(name) and name and "=" not in name and is_text(value) for name, value in env.items()
    ):
        raise Refused("malformed", "env must map names to strings, without NUL characters")
    return dict(env)


def request_id(request: Message) -> int | None:
    value = request.get("id")
    return value if isinstance(value, int) else None


def seconds(request: Message, name: str) -> float:
    value = request.get(name, 0)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1e9:
        raise Refused("malformed", f"{name} must be a number of seconds, 0 or more")
    return value
