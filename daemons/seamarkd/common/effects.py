"""The actions that a daemon's core returns, and that its shell carries out in order."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from seamark._protocol.messages import Message

ProbeResult = Literal["refused", "accepted", "silent"]
"""The result of an attempt to connect to an unresponsive peer."""


class Send(Struct, frozen=True):
    """Send a message to the peer with this routing id."""

    to: bytes
    message: Message


class Publish(Struct, frozen=True):
    """Publish a message to the subscribers of a job."""

    job: str
    message: Message


class Probe(Struct, frozen=True):
    """Connect to the address of a silent node and report the result to the core."""

    node: str
    address: str


class ProbeMember(Struct, frozen=True):
    """Connect to the address of a replica group's manager and report the result to the core."""

    job: str
    member: str
    incarnation: str
    address: str


class Wake(Struct, frozen=True):
    """Call the core after ``after`` seconds, in addition to its regular tick."""

    after: float


type Effect = Send | Publish | Probe | ProbeMember | Wake
