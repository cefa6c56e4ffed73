"""What is sent keeps the limits that the first release enforces on what it receives (message_limits.json)."""

from __future__ import annotations

import json
import types
import typing
from pathlib import Path

import msgspec
import pytest
from msgspec import Meta, Struct

from seamark._protocol.messages import TYPES

RELEASED = json.loads(Path(__file__).with_name("message_limits.json").read_text())
KINDS = {kind.__name__: kind for kind in TYPES.values()}
WIDENED = {"argv"}
"""The first release takes 10,000 arguments of a script: `seamark run` says so where such a coordinator is silent."""
GONE = {"ticket", "datagrams"}
"""Fields that no release after the first sends."""
Limits = dict[str, dict[str, typing.Any]]


@pytest.mark.parametrize("name", RELEASED)
def test_no_limit_is_wider_than_the_first_releases(name: str) -> None:
    now = limits(KINDS[name])
    for field, bounds in RELEASED[name].items():
        if field.rpartition(".")[2] in WIDENED | GONE:
            continue
        for bound, value in bounds.items():
            found = now[field][bound]
            if bound in ("ge", "min_length"):
                assert found >= value, f"{name}.{field}"
            elif bound in ("le", "max_length"):
                assert found <= value, f"{name}.{field}"
            else:
                assert found == value, f"{name}.{field}"


def limits(hint: typing.Any, at: str = "") -> Limits:
    """The bounds of each field below a type, by its path."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        own = {
            name: value
            for meta in hint.__metadata__
            if isinstance(meta, Meta)
            for name in ("ge", "le", "min_length", "max_length", "pattern")
            if (value := getattr(meta, name)) is not None
        }
        return ({at: own} if own else {}) | limits(arguments[0], at)
    if isinstance(hint, type) and issubclass(hint, Struct):
        hints = typing.get_type_hints(hint, include_extras=True)
        names = [field.name for field in msgspec.structs.fields(hint)]
        return merged(limits(hints[name], f"{at}.{name}" if at else name) for name in names)
    if origin is dict:
        return limits(arguments[0], at + "{}") | limits(arguments[1], at + "[]")
    if origin is list:
        return limits(arguments[0], at + "[]")
    if origin in (typing.Union, types.UnionType):
        return merged(limits(one, at) for one in arguments if one is not type(None))
    return {}


def merged(parts: typing.Iterable[Limits]) -> Limits:
    return {field: bounds for part in parts for field, bounds in part.items()}
