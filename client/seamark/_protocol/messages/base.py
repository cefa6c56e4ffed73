"""The base classes of messages, and the types of their fields with their limits.

Times are ``time.monotonic()`` seconds on the host that saw the event, and can't be compared between hosts; -1.0 stands
for "not observed". Durations are seconds.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct

VERSION = 2
"""The version in a message's header. Peers also need the same release (``releases.py``)."""
Name = Annotated[str, Meta(min_length=1, max_length=200)]
Short = Annotated[str, Meta(max_length=200)]
FOR_PEOPLE = {"cut": True}
"""Marks a field as a human-readable string, which is truncated to its limit before sending (``fitting.py``)."""
Remark = Annotated[str, Meta(max_length=200, extra=FOR_PEOPLE)]
Text = Annotated[str, Meta(max_length=16_384, extra=FOR_PEOPLE)]
Line = Annotated[str, Meta(extra=FOR_PEOPLE)]
Given = Annotated[str, Meta(max_length=16_384)]
"""A value from the caller; refused if it is too long."""
FilePath = Annotated[str, Meta(min_length=1, max_length=4_096)]
"""A file path, limited to the kernel's maximum path length."""
SharedText = Annotated[str, Meta(max_length=65_536)]
Count = Annotated[int, Meta(ge=0, le=2**53)]
Iteration = Annotated[int, Meta(ge=-1, le=2**53)]
"""A restart iteration; -1 before the first."""
QuorumId = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Port = Annotated[int, Meta(ge=0, le=65_535)]
Duration = Annotated[float, Meta(ge=0.0, le=1e9)]
Moment = Annotated[float, Meta(ge=-1.0, le=1e12)]
Fraction = Annotated[float, Meta(ge=0.0, le=1.0)]
RANKS = "ranks"
"""The group whose members are the workers of a job."""
REPLICAS = "replicas"
"""The group whose members are replica groups, each with a ``seamark.Manager`` per rank."""


class Message(Struct, frozen=True, omit_defaults=True):
    """Base of all messages. ``direction`` and ``answer`` are documentation, which tests check for completeness.

    A receiver ignores fields that it does not know, and a field with its default value is not sent.
    """

    type_id: ClassVar[int]
    direction: ClassVar[str]
    answer: ClassVar[str] = ""
    verbatim: ClassVar[bool] = False
    """Whether strings are sent byte for byte, as file names and environment variables may not be UTF-8.

    In other messages, question marks replace invalid characters.
    """
    passed_on: ClassVar[bool] = False
    """The message consists of parts that were decoded before, and goes to many peers: its fields are not checked
    again."""


class Part(Struct, frozen=True, omit_defaults=True):
    """The base class of structs nested in messages. Unknown and default fields are handled as in `Message`."""


def by_number(base: type[Message]) -> dict[int, type[Message]]:
    """Returns the message classes derived from ``base``, keyed by ``type_id``.

    Raises: TypeError: two messages have the same number.
    """
    found: dict[int, type[Message]] = {}
    for sub in base.__subclasses__():
        own = {sub.type_id: sub} if "type_id" in vars(sub) else by_number(sub)
        for number, kind in own.items():
            if number in found:
                raise TypeError(f"{kind.__name__} and {found[number].__name__} share type {number}")
            found[number] = kind
    return found
