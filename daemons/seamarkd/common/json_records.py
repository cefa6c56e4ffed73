"""Converts records to JSON and back, even if they contain text that is not valid UTF-8.

File names and environment variables can have such bytes. Python represents them as lone surrogates. The standard
library writes these as escapes, and msgspec's JSON refuses them, so msgspec only converts and checks the types.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec


def to_json(record: Any) -> bytes:
    """Encodes a record as JSON in ASCII."""
    return json.dumps(msgspec.to_builtins(record, str_keys=True), separators=(",", ":")).encode()


def from_json[T](data: bytes, kind: type[T]) -> T:
    """Decodes JSON into a record of type ``kind``.

    Raises:
        msgspec.DecodeError: the text has no record of this kind.
    """
    try:
        return msgspec.convert(json.loads(data), type=kind, str_keys=True)
    except ValueError as error:
        raise msgspec.DecodeError(str(error)) from None


def with_all_fields(record: Any) -> Any:
    """The record as dictionaries and lists, with all fields; msgspec leaves out those with their default value."""
    if isinstance(record, msgspec.Struct):
        return {name: with_all_fields(getattr(record, name)) for name in record.__struct_fields__}
    if isinstance(record, dict):
        return {key: with_all_fields(value) for key, value in record.items()}
    if isinstance(record, list | tuple):
        return [with_all_fields(value) for value in record]
    return record
