"""Records survive JSON with any text and any number, and damaged data raises one kind of error."""

from __future__ import annotations

import math
import os

import msgspec
import pytest

from seamarkd.common.json_records import from_json, to_json


class Record(msgspec.Struct):
    path: str
    dates: dict[int, float]
    digest: bytes = b""


@pytest.mark.parametrize("path", ["café", "\\udce9", "🚀", os.fsdecode(b"caf\xe9")])
def test_a_record_is_read_as_it_was_written(path: str) -> None:
    record = Record(path, {1: 0.1, 2: math.inf}, b"\xff\0")
    assert from_json(to_json(record), Record) == record


@pytest.mark.parametrize(("stored", "path"), [("café", "café"), (r"caf\udce9", os.fsdecode(b"caf\xe9"))])
def test_stored_text_may_be_utf_8_or_escaped(stored: str, path: str) -> None:
    data = f'{{"path": "{stored}", "dates": {{"1": 2}}, "digest": "/wA="}}'.encode()
    assert from_json(data, Record) == Record(path, {1: 2.0}, b"\xff\0")


@pytest.mark.parametrize("data", [b"", b'{"path": "a', b'{"path": "\xff"}', b'{"path": 1, "dates": {}}', b"\0\0\0\0"])
def test_damaged_data_raises_a_decode_error(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        from_json(data, Record)
