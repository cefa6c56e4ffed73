"""Reports to the lighthouse and the coordinator, repeated until they are acknowledged."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from msgspec import Struct

from seamark._protocol.codec import UnsendableError, encode
from seamark._protocol.messages import MemberStarted, Message, WorkerExited
from seamarkd.agent.rules.effects import Effect, ToCoordinator, ToLighthouse

log = logging.getLogger(__name__)

RESEND_INTERVAL = 0.5
"""Seconds after which a report without an acknowledgement is sent again."""


class Report(Struct):
    """A report that waits for its acknowledgement."""

    effect: ToLighthouse | ToCoordinator
    due: float
    then: Sequence[Effect] = ()
    """Effects that follow the first acknowledgement, or the first repetition if there is none."""


class Reports:
    """Tracks an agent's unacknowledged reports and decides when to resend them.

    Args:
        has_coordinator: False where reports to a coordinator need not be repeated.
    """

    def __init__(self, *, has_coordinator: bool = True) -> None:
        self._has_coordinator = has_coordinator
        self._request = 0
        self._waiting: dict[int, Report] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def next_request(self) -> int:
        """A number for the next report."""
        self._request += 1
        return self._request

    def send(
        self, now: float, effect: ToLighthouse | ToCoordinator, *, first: bool = False, then: Sequence[Effect] = ()
    ) -> Effect:
        """Repeats the report from now on, and returns the effect that sends it for the first time.

        Args:
            now: the monotonic time in seconds.
            effect: the report.
            first: repeat it before all others.
            then: effects that wait for the acknowledgement, or for the first repetition.
        """
        request: int = getattr(effect.message, "request")  # noqa: B009 - every report has one
        if self._has_coordinator or isinstance(effect, ToLighthouse):
            report = Report(effect, now + RESEND_INTERVAL, then)
            if first:
                self._waiting = {request: report} | self._waiting
            else:
                self._waiting[request] = report
        return effect

    def acknowledged(self, request: int) -> Report | None:
        """Removes and returns an acknowledged report, or returns None if it is no longer pending."""
        return self._waiting.pop(request, None)

    def withdraw_announcement(self, incarnation: str) -> None:
        """Stops announcing a lost worker: after its loss the lighthouse would take it for a living one."""
        for request, report in list(self._waiting.items()):
            message = report.effect.message
            if isinstance(message, MemberStarted) and message.incarnation == incarnation:
                del self._waiting[request]

    def forget_lighthouse(self) -> list[Effect]:
        """Drops all reports to the old lighthouse, and returns the effects that have waited for its answers."""
        dropped = {
            number: report for number, report in self._waiting.items() if isinstance(report.effect, ToLighthouse)
        }
        self._waiting = {number: report for number, report in self._waiting.items() if number not in dropped}
        return [effect for report in dropped.values() for effect in report.then]

    def exits(self) -> dict[str, WorkerExited]:
        """Returns the unacknowledged exit reports, by incarnation."""
        messages = [report.effect.message for report in self._waiting.values()]
        return {message.incarnation: message for message in messages if isinstance(message, WorkerExited)}

    def due(self, now: float) -> list[Effect]:
        """Returns the reports due for resending. An unencodable report is dropped, but its ``then`` effects run."""
        effects: list[Effect] = []
        for request, report in list(self._waiting.items()):
            if now < report.due:
                continue
            if not _sendable(report.effect.message):
                del self._waiting[request]
                effects += report.then
            else:
                report.due = now + RESEND_INTERVAL
                effects += [report.effect, *report.then]
                report.then = ()
        return effects


def _sendable(message: Message) -> bool:
    try:
        encode(message)
    except UnsendableError as error:
        log.error("dropped a report (%s): %s", type(message).__name__, error)
        return False
    return True
