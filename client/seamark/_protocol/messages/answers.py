"""The answers that several requests have in common."""

from __future__ import annotations

from typing import Literal, Self

from msgspec.structs import replace

from seamark._protocol.messages.base import Count, Duration, Message, Short, Text


class Welcome(Message, frozen=True):
    """A daemon or agent has accepted an introduction. ``epoch`` rises with each start of a daemon.

    ``beat_interval``: seconds between two heartbeats from now on. The lighthouse sends this message again when it
    changes. ``tell_jobs``: the coordinator was restored from a copy. The agent sends it the ``Roster`` of each of its
    jobs, and then introduces itself again with ``told_jobs``. ``tell_code``: the coordinator takes ``JobCode``.
    ``tell_warm``: it takes ``WarmReport``. ``tell_stalls``: it decides from ``JobProgress.stalls`` whether a job hangs.
    ``takes_reports``: it takes ``RankReport``.
    """

    type_id = 2
    direction = "lighthouse, coordinator -> agent; agent -> worker"
    epoch: Count
    beat_interval: Duration = 0.0
    tell_jobs: bool = False
    tell_code: bool = False
    tell_warm: bool = False
    tell_stalls: bool = False
    takes_reports: bool = False


class Refused(Message, frozen=True):
    """A request was understood but not granted; ``reason`` is a human-readable explanation.

    If the request was forwarded, ``job``, ``member`` and ``incarnation`` say for which worker.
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

    def for_first_release(self) -> Self:
        return replace(self, note="")
