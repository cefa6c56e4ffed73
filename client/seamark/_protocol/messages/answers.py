"""The answers that several requests have in common."""

from __future__ import annotations

from typing import Literal

from seamark._protocol.messages.base import Count, Duration, Message, Short, Text


class Welcome(Message, frozen=True):
    """A daemon or agent has accepted an introduction. ``epoch`` rises with each start of a daemon.

    ``beat_interval``: seconds between two heartbeats from now on. The lighthouse sends this message again when it
    changes. ``tell_jobs``: the coordinator was restored from a copy. The agent sends it the ``Roster`` of each of its
    jobs, and then introduces itself again with ``told_jobs``.
    """

    type_id = 2
    direction = "lighthouse, coordinator -> agent; agent -> worker"
    epoch: Count
    beat_interval: Duration = 0.0
    tell_jobs: bool = False


class Refused(Message, frozen=True):
    """A request was understood but not granted; ``reason`` is a human-readable explanation.

    If the request was forwarded, ``job``, ``member`` and ``incarnation`` say for which worker. A peer of another
    release gets this answer too, so its number and its first three fields never change.
    """

    type_id = 3
    direction = "any daemon -> its client"
    request: Count
    code: Literal[
        "UNKNOWN_JOB",
        "UNKNOWN_MEMBER",
        "UNKNOWN_NODE",
        "STALE_GENERATION",
        "NAME_TAKEN",
        "NO_SLOTS",
        "POLICY",
        "READ_ONLY",
        "BAD_REQUEST",
        "TIMEOUT",
        "UNREACHABLE",
        "NOT_ALLOWED",
    ]
    reason: Text
    job: Short = ""
    member: Short = ""
    incarnation: Short = ""


class Acknowledged(Message, frozen=True):
    """Confirms that the request with this number was accepted, now or earlier. ``note`` explains the effect."""

    type_id = 6
    direction = "lighthouse, coordinator -> agent; agent -> coordinator, worker"
    request: Count
    note: Text = ""
