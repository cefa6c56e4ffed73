"""Turns messages into frames and back.

A message is two frames: a header of four bytes (``SM``, protocol version, message type) and a msgpack body. For any
bytes, ``decode`` returns a message or raises ``ProtocolError``. It limits the size of what it unpacks, because msgpack
can expand a frame many times over, and checks each field.

``decode`` accepts everything that ``encode`` returns: ``encode`` truncates human-readable strings to their limits, and
refuses other values that are out of bounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum

import msgpack
import msgspec

from seamark._protocol import releases
from seamark._protocol.fitting import cut_texts, sentence
from seamark._protocol.messages import TYPES, VERSION, Message, Refused

MAGIC = b"SM"
MAX_BODY = 8 << 20
"""Bytes of the largest body; sockets have the same limit (ZMQ_MAXMSGSIZE)."""
MAX_ITEMS = 200_000
LARGE_BODY = 65_536
"""Bytes above which the peers of a message share one encoded body."""

SHORTER = (MAX_BODY, 1_000, 100)
"""Length limits for human-readable strings, tried in this order until the message fits."""

_HEADERS = {number: MAGIC + bytes((VERSION, number)) for number in TYPES}


def expect(*kinds: type[Message]) -> None:
    """Has msgspec analyze the fields of ``kinds`` in advance, which costs as much as decoding hundreds of messages."""
    for kind in kinds:
        with suppress(msgspec.ValidationError):
            msgspec.convert({}, type=kind)


class Reason(StrEnum):
    """Why bytes are not a message; each reason is counted."""

    FRAME_COUNT = "frame_count"
    HEADER = "header"
    VERSION = "version"
    UNKNOWN_TYPE = "unknown_type"
    TOO_LARGE = "too_large"
    MSGPACK = "msgpack"
    FIELDS = "fields"


class ProtocolError(Exception):
    """Bytes that are not a message of this protocol.

    Attributes:
        reason: the code under which it is counted.
        request: the number of the request that can't be read; 0 if there is none.
    """

    def __init__(self, reason: Reason, sentence: str, request: int = 0) -> None:
        super().__init__(sentence)
        self.reason = reason
        self.request = request


class OtherReleaseError(ProtocolError):
    """A message of another release. The text is for a client that has received it from a daemon.

    Attributes:
        release: the sender's release; empty if it names none.
    """

    def __init__(self, release: str) -> None:
        super().__init__(Reason.VERSION, releases.mismatch(release, releases.VERSION))
        self.release = release


class UnsendableError(ValueError):
    """A message that no peer would accept, and that was not sent. The text names the field and its limit."""


_latest: tuple[Message | None, list[bytes]] = (None, [])
"""The last large message and its frames: it may go to a thousand nodes."""


def encode(message: Message) -> list[bytes]:
    """Encodes a message as a header frame and a body frame.

    Human-readable strings are truncated to fit, and may contain any characters (see ``Message.verbatim``).

    Raises:
        UnsendableError: another field is out of bounds, or the message is too large.
    """
    global _latest
    latest, frames = _latest
    if message is not latest:
        frames = _fitted(message)
        if len(frames[1]) > LARGE_BODY:
            _latest = message, frames
    return frames.copy()


def _fitted(message: Message) -> list[bytes]:
    frames = _encoded(message)
    if message.passed_on and len(frames[1]) <= MAX_BODY:
        return frames
    error = _refusal(frames)
    for limit in SHORTER:
        if error is None:
            return frames
        frames = _encoded(cut_texts(message, limit))
        error = _refusal(frames)
        if error is not None and error.reason is not Reason.TOO_LARGE:
            break
    if error is None:
        return frames
    try:
        # A peer refuses a huge list before it looks at the fields, so only this names the field.
        msgspec.convert(msgspec.to_builtins(cut_texts(message, SHORTER[0])), type=type(message))
    except msgspec.ValidationError as invalid:
        raise UnsendableError(sentence(type(message), f"{type(message).__name__}: {invalid}")) from None
    raise UnsendableError(str(error))


def _refusal(frames: list[bytes]) -> ProtocolError | None:
    """Returns the error that a peer would get when decoding ``frames``, or None if they are valid."""
    try:
        decode(frames)
    except ProtocolError as error:
        return error
    return None


def _encoded(message: Message) -> list[bytes]:
    try:
        body = msgpack.packb(msgspec.to_builtins(message), unicode_errors=_unicode_errors(type(message)))
    except (OverflowError, TypeError, UnicodeError) as error:
        raise UnsendableError(f"{type(message).__name__} contains a value that can't be serialized: {error}") from None
    return [_HEADERS[message.type_id], body]


def _unicode_errors(kind: type[Message]) -> str:
    return "surrogateescape" if kind.verbatim else "replace"


def decode(frames: Sequence[bytes], release: str = "") -> Message:
    """The message in these frames (without ZeroMQ's routing id), whose sender has named this ``release``, if any.

    Raises:
        ProtocolError: the frames are not a message of this release.
    """
    if len(frames) != 2:
        raise ProtocolError(Reason.FRAME_COUNT, f"a message has 2 frames, this one has {len(frames)}")
    header, body = frames
    if len(header) != 4 or header[:2] != MAGIC:
        raise ProtocolError(Reason.HEADER, "the header is not that of a Seamark message")
    if header[2] != VERSION or release not in ("", releases.VERSION):
        raise OtherReleaseError(release)
    kind = TYPES.get(header[3])
    if kind is None:
        raise ProtocolError(Reason.UNKNOWN_TYPE, f"Seamark {releases.VERSION} has no message of type {header[3]}")
    if len(body) > MAX_BODY:
        raise ProtocolError(Reason.TOO_LARGE, f"{kind.__name__}: body of {len(body)} bytes, {MAX_BODY} are allowed")
    try:
        fields = msgpack.unpackb(
            body,
            raw=False,
            unicode_errors=_unicode_errors(kind),
            strict_map_key=False,
            max_array_len=MAX_ITEMS,
            max_map_len=MAX_ITEMS,
            max_str_len=MAX_BODY,
            max_bin_len=0,
            max_ext_len=0,
        )
    except (TypeError, ValueError, RecursionError, msgpack.UnpackException) as error:
        raise ProtocolError(Reason.MSGPACK, f"{kind.__name__}: not msgpack within the limits ({error})") from None
    try:
        return msgspec.convert(fields, type=kind)
    except msgspec.ValidationError as error:
        raise ProtocolError(Reason.FIELDS, f"{kind.__name__}: {error}", _request_in(fields)) from None


def _request_in(fields: object) -> int:
    """The number of a request whose other fields can't be read."""
    request = fields.get("request") if isinstance(fields, dict) else None
    return request if type(request) is int and 0 <= request <= 2**53 else 0


def refusal_of(frames: Sequence[bytes], error: ProtocolError) -> list[bytes] | None:
    """Returns a daemon's answer to frames that it can't decode, or None if they are not known to be a request."""
    if isinstance(error, OtherReleaseError):
        reason = str(releases.mismatch(releases.VERSION, error.release))
        _, body = encode(Refused(0, "BAD_REQUEST", reason))
        # With the peer's own version in the header, it reads the answer.
        return [frames[0][:3] + bytes((Refused.type_id,)), body]
    if error.request:
        return encode(Refused(error.request, "BAD_REQUEST", str(error)))
    return None
