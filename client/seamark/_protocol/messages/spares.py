"""Messages about warm spares (free nodes with a running job's fork server ready) and drains that wait for them."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from seamark._protocol.messages.base import Message, Name, Short
from seamark._protocol.messages.jobs import JobSpec

LONGEST_IMPORTS = 1_000_000
Imports = Annotated[str, Meta(max_length=LONGEST_IMPORTS)]
"""A worker's imports, as serialized by its fork server. Only fork servers parse this string."""
WarmState = Literal["starting", "ready", "failed"]


class KeepWarm(Message, frozen=True):
    """The coordinator asks the agent of a free node to start the fork server of a job that runs elsewhere.

    The order comes again with ``imports``, which spare processes then preload. ``gpus`` are those that the job would
    get there now; None if its environment decides.
    """

    type_id = 120
    direction = "coordinator -> agent"
    answer = "WarmReport"
    verbatim = True
    job: Name
    spec: JobSpec
    master_addr: Short
    gpus: list[str] | None = None
    imports: Imports | None = None


class WarmReport(Message, frozen=True):
    """An agent tells the coordinator of all its warm jobs: after each change, and after each ``Welcome``.

    A job is listed as failed once, and then no more. ``staying``: the node drains, and the ranks of these jobs keep
    running until they are told to move.
    """

    type_id = 121
    direction = "agent -> coordinator"
    node: Name
    jobs: dict[Name, WarmState] = {}
    staying: list[Name] = []


class WarmOrder(Message, frozen=True):
    """The coordinator tells an agent to stop a warm fork server, let staying ranks move, or send ``JobImports``."""

    type_id = 122
    direction = "coordinator -> agent"
    job: Name
    action: Literal["give-up", "move", "tell-imports"]


class JobImports(Message, frozen=True):
    """An agent tells the coordinator what a job's workers have imported; empty if that is not known."""

    type_id = 123
    direction = "agent -> coordinator"
    job: Name
    imports: Imports
