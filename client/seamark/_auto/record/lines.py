"""The lines of a run's record, ``[CHECKSUM,TEXT]``. The checksum also repairs one wrong byte. This module is pure."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator

HEAD = re.compile(rb"\[(\d{1,10}),")
POLYNOMIAL = 0xEDB88320
"""That of CRC-32, with its bits reversed."""


def line_of(text: bytes) -> bytes:
    """Returns the line that stores a JSON object."""
    return b"[%d,%s]\n" % (zlib.crc32(text), text)


def texts_in(data: bytes) -> Iterator[tuple[bytes, int]]:
    """Yields the text and the length of each line. Raises a ValueError if one has more than one wrong byte."""
    start = 0
    while start < len(data):
        end = data.find(b"\n", start) + 1
        checksum, _, text = data[start:end].rstrip()[1:-1].partition(b",")
        if checksum != b"%d" % zlib.crc32(text):
            text = _repaired_text(data[start:])
            if not text and not end:
                # A last line without an end is being written, or was cut off by a power loss.
                return
            if not text:
                raise ValueError("a line has the wrong checksum")
            end = start + len(line_of(text))
        yield text, end - start
        start = end


def _repaired_text(data: bytes) -> bytes:
    """Returns the text of the first line, if that has one wrong byte, which may be or may have been a line's end."""
    reach = sum(len(line) + 1 for line in data.split(b"\n", 2)[:2])
    for closing in re.finditer(rb"(?s)(?=\}\].|\}.\n|.\]\n)", data[:reach]):
        line = data[: closing.start() + 3]
        # The checksum has 1 to 10 digits.
        texts = [line[start:-2] for start in range(3, 13)]
        if head := HEAD.match(line):
            texts.append(_with_checksum(line[head.end() : -2], int(head[1])))
        for text in texts:
            right = line_of(text)
            if len(right) == len(line) and sum(one != other for one, other in zip(right, line, strict=True)) == 1:
                return text
    return b""


def _with_checksum(text: bytes, checksum: int) -> bytes:
    """Returns ``text`` with the change of one byte that gives it ``checksum``; empty if there is none.

    A CRC is linear. So the difference of two checksums, when it is run backwards, arrives at that of the bytes.
    """
    difference = zlib.crc32(text) ^ checksum
    for index in reversed(range(len(text))):
        for _ in range(8):
            difference = (difference ^ POLYNOMIAL) << 1 | 1 if difference >> 31 else difference << 1
        if difference < 256:
            return text[:index] + bytes([text[index] ^ difference]) + text[index + 1 :]
    return b""
