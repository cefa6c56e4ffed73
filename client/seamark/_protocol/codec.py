"""Turns messages into frames and back.

A message is two frames: a header of four bytes (``SM``, protocol version, message type) and a msgpack body. For any
bytes, ``decode`` returns a message or raises ``ProtocolError``. It limits the size of what it unpacks, because msgpack
can expand a frame many times over, and checks each field.

``decode`` accepts everything that ``encode`` returns: ``encode`` truncates human-readable strings to their limits, and
refuses other values that are out of bounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import msgpack
import msgspec

from seamark._protocol import releases
from seamark._protocol.fitting import cut_texts, sentence
from seamark._protocol.messages import TYPES, VERSION, Message
from seamark._protocol.messages.base import Count

MAGIC = b"SM"
MAX_BODY = 8 << 20
"""Bytes of the largest body; sockets have the same limit (ZMQ_MAXMSGSIZE)."""
MAX_ITEMS = 200_000
SMALL_BODY = 65_536
"""Bytes of the largest body that is decoded in one pass; a larger one is first unpacked with ``MAX_ITEMS`` as limit."""

SHORTER = (MAX_BODY, 1_000, 100)
"""Length limits for human-readable strings, tried in this order until the message fits."""

_HEADERS = {number: MAGIC + bytes((VERSION, number)) for number in TYPES}
_encode_body = msgspec.msgpack.Encoder().encode


class _Decoders(dict[bytes, "msgspec.msgpack.Decoder[Message]"]):
    """Decoders by header. Each is made with the first message of its type: most processes receive few types."""

    def __missing__(self, header: bytes) -> msgspec.msgpack.Decoder[Message] | None:
        if header not in _HEADERS.values():
            return None
        decoder = self[header] = msgspec.msgpack.Decoder(TYPES[header[3]])
        return decoder


_decoders = _Decoders()


def expect(*kinds: type[Message]) -> None:
    """Builds the decoders for ``kinds`` in advance, because building one costs as much as decoding 1,000 messages."""
    for kind in kinds:
        _decoders[_HEADERS[kind.type_id]]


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


class UnsendableError(ValueError):
    """A message that no peer would accept, and that was not sent. The text names the field and its limit."""


def encode(message: Message) -> list[bytes]:
    """Encodes a message as a header frame and a body frame.

    Human-readable strings are truncated to fit, and may contain any characters (see ``Message.verbatim``).

    Raises:
        UnsendableError: another field is out of bounds, or the message is too large.
    """
    header = _HEADERS[message.type_id]
    if not message.passed_on:
        try:
            body = _encode_body(message)
            if len(body) <= SMALL_BODY:
                _decoders[header].decode(body)
                return [header, body]
        except (ValueError, TypeError, OverflowError, msgspec.MsgspecError):
            pass  # the slow path makes the message fit, or finds the error
    return _large_or_odd(message)


_latest: tuple[Message | None, list[bytes]] = (None, [])
"""The last large message and its frames: it may go to a thousand nodes."""


def _large_or_odd(message: Message) -> list[bytes]:
    global _latest
    latest, frames = _latest
    if message is not latest:
        frames = _fitted(message)
        if len(frames[1]) > SMALL_BODY:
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
    if error is not None:
        raise UnsendableError(sentence(type(message), str(error)))
    return frames


def _refusal(frames: list[bytes]) -> ProtocolError | None:
    """Returns the error that a peer would get when decoding ``frames``, or None if they are valid."""
    try:
        decode(frames)
    except ProtocolError as error:
        return error
    return None


def _encoded(message: Message) -> list[bytes]:
    try:
        try:
            body = _encode_body(message)
        except UnicodeEncodeError:
            fields = msgspec.to_builtins(message)
            body = msgpack.packb(fields, unicode_errors=_unicode_errors(type(message)))
    except (OverflowError, TypeError, UnicodeError) as error:
        raise UnsendableError(f"{type(message).__name__} contains a value that can't be serialized: {error}") from None
    return [_HEADERS[message.type_id], body]


def _unicode_errors(kind: type[Message]) -> str:
    return "surrogateescape" if kind.verbatim else "replace"


def decode(frames: Sequence[bytes]) -> Message:
    """The message in these frames (without ZeroMQ's routing id).

    Raises:
        ProtocolError: the frames are not a message.
    """
    if len(frames) != 2:
        raise ProtocolError(Reason.FRAME_COUNT, f"a message has 2 frames, this one has {len(frames)}")
    header, body = frames
    decoder = _decoders[header]
    if decoder is not None and len(body) <= SMALL_BODY:
        try:
            return decoder.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            pass  # the slow path finds the error, or accepts surrogate escapes
    if len(header) != 4 or header[:2] != MAGIC:
        raise ProtocolError(Reason.HEADER, "the header is not that of a Seamark message")
    if header[2] != VERSION:
        raise ProtocolError(
            Reason.VERSION,
            f"the peer speaks protocol version {header[2]}, this side speaks {VERSION}: upgrade the older one",
        )
    kind = TYPES.get(header[3])
    if kind is None:
        sentence = f"Seamark {releases.VERSION} knows no message of type {header[3]}: upgrade it"
        raise ProtocolError(Reason.UNKNOWN_TYPE, sentence, _request_in(body))
    if len(body) > MAX_BODY:
        raise ProtocolError(Reason.TOO_LARGE, f"{kind.__name__}: body of {len(body)} bytes, {MAX_BODY} are allowed")
    try:
        fields = msgpack.unpackb(
            body,
            raw=False,
            unicode_errors=_unicode_errors(kind),
            strict_map_key=True,
            max_array_len=MAX_ITEMS,
            max_map_len=MAX_ITEMS,
            max_str_len=MAX_BODY,
            max_bin_len=MAX_BODY,  # no message has bytes, but a field of a newer release may
            max_ext_len=0,
        )
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise ProtocolError(Reason.MSGPACK, f"{kind.__name__}: not msgpack within the limits ({error})") from None
    try:
        return msgspec.convert(fields, type=kind)
    except msgspec.ValidationError as error:
        raise ProtocolError(Reason.FIELDS, f"{kind.__name__}: {error}", _request_in(body)) from None


class _Numbered(msgspec.Struct):
    """The field that all requests have."""

    request: Count = 0


_decode_number = msgspec.msgpack.Decoder(_Numbered).decode


def _request_in(body: bytes) -> int:
    """The number of a request whose other fields can't be read."""
    try:
        return _decode_number(body).request if len(body) <= SMALL_BODY else 0
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return 0
