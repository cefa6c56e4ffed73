"""Makes a message fit the limits of its fields, which its receiver checks.

Human-readable strings (``Text`` and ``Remark``) are truncated, with a marker where text was removed. Other values, such
as names, paths and numbers, are never changed: if one is out of bounds, the message is not sent.
"""

from __future__ import annotations

import functools
import re
import types
import typing
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import Meta, Struct

from seamark._base.shortening import shortened

Cut = Callable[[Any, int], Any]
"""A function that takes a value and a maximum length, and truncates the value's human-readable strings."""
BOUND = re.compile(
    r"Expected `(?P<type>\w+)`(?P<length> of length)? (?P<relation>[<>]=) (?P<limit>\S+) - at `(?P<at>.+)`"
)


def cut_texts[S: Struct](message: S, limit: int) -> S:
    """Returns ``message`` with its human-readable strings truncated to their field limits and to ``limit``."""
    cut = _of_struct(type(message))
    return message if cut is None else typing.cast(S, cut(message, limit))


def sentence(kind: type[Struct], error: str) -> str:
    """Explains msgspec's error about a field to the caller."""
    found = BOUND.search(error)
    if found is None:
        return error
    field = found["at"].removeprefix("$.").replace("[...]", "")
    limit = f"{int(found['limit']):,}" if found["limit"].isdecimal() else found["limit"]
    if not found["length"]:
        bound = f"must be {limit} or {'more' if found['relation'] == '>=' else 'less'}"
    elif found["relation"] == ">=":
        bound = "must not be empty"
    else:
        bound = f"may have {limit} {'characters' if found['type'] == 'str' else 'items'} at most, and has more"
    return f"{field} {bound} ({kind.__name__})"


@functools.cache
def _of_struct(kind: type[Struct]) -> Cut | None:
    hints = typing.get_type_hints(kind, include_extras=True)
    cuts = {name: cut for name in kind.__struct_fields__ if (cut := _of(hints[name])) is not None}
    if not cuts:
        return None

    def shorter(value: Struct, limit: int) -> Struct:
        return msgspec.structs.replace(value, **{name: cut(getattr(value, name), limit) for name, cut in cuts.items()})

    return shorter


def _of(hint: Any) -> Cut | None:
    """Returns the truncation function for a type, or None if the type has no human-readable strings."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        text = next((meta for meta in hint.__metadata__ if isinstance(meta, Meta) and meta.extra), None)
        if text is not None:
            most = text.max_length
            return lambda value, limit: shortened(value, limit if most is None else min(most, limit))
        return _of(arguments[0])
    if isinstance(hint, type) and issubclass(hint, Struct):
        return _of_struct(hint)
    if origin is types.UnionType and type(None) in arguments:
        (some,) = (_of(argument) for argument in arguments if argument is not type(None))
        return None if some is None else lambda value, limit: None if value is None else some(value, limit)
    if origin is types.UnionType:
        return cut_texts  # a tagged union of structs
    if origin in (list, tuple) and (item := _of(arguments[0])) is not None:
        return lambda values, limit: origin(item(value, limit) for value in values)
    if origin is dict and (entry := _of(arguments[1])) is not None:
        return lambda values, limit: {key: entry(value, limit) for key, value in values.items()}
    return None
