"""What each message of the installed Seamark looks like, without the limits of its fields; printed as JSON.

A program of its own, so that it can describe another release: ``PYTHONPATH=WHEEL python message_shapes.py``.
"""

from __future__ import annotations

import json
import typing

import msgspec

from seamark._protocol import messages
from seamark._protocol.messages import TYPES


def shapes() -> dict[str, dict[str, typing.Any]]:
    """By struct: its number, and type and default of each field; a required field has no default."""
    found: dict[str, dict[str, typing.Any]] = {}
    numbers = {kind.__name__: number for number, kind in TYPES.items()}
    for name, kind in vars(messages).items():
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__struct_fields__:
            hints = typing.get_type_hints(kind)
            fields = {
                field.name: [_type(hints[field.name]), *_default(field)] for field in msgspec.structs.fields(kind)
            }
            found[name] = {"number": numbers.get(name, 0), "fields": fields}
    return found


def _type(hint: typing.Any) -> typing.Any:
    if isinstance(hint, type) and not typing.get_args(hint):
        return hint.__name__
    kind = getattr(typing.get_origin(hint), "__name__", str(typing.get_origin(hint)))
    literal = typing.get_origin(hint) is typing.Literal
    return [kind, *(argument if literal else _type(argument) for argument in typing.get_args(hint))]


def _default(field: msgspec.structs.FieldInfo) -> list[typing.Any]:
    if field.default_factory is not msgspec.NODEFAULT:
        return [field.default_factory()]
    return [] if field.default is msgspec.NODEFAULT else [field.default]


if __name__ == "__main__":
    print(json.dumps(shapes()))
