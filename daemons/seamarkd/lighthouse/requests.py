"""Tracks the pending join and completion requests of a group's members, and the last quorum reply.

Each agent gets one message for all its members. ``group_quorum.py`` knows when to answer.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import (
    Complete,
    Completed,
    Join,
    QuorumAnswer,
    QuorumReset,
    Recipient,
    Refused,
)
from seamarkd.common.effects import Effect, Send


class Waiter(Struct):
    """A pending request, with its reply route and arrival time."""

    route: bytes
    request: int
    incarnation: str
    since: float


class Requests:
    """The requests of a group's members.

    Attributes:
        joins: by member, the requests for the next quorum.
        completions: by member, the requests of those whose function has returned.
        answered: by member, the requests that the last quorum has answered.
        last_answer: the last quorum, as it was sent to one of the agents.
    """

    def __init__(self, job: str, group: str) -> None:
        self._job = job
        self._group = group
        self.joins: dict[str, tuple[Waiter, Join]] = {}
        self.completions: dict[str, Waiter] = {}
        self.answered: dict[str, Waiter] = {}
        self.last_answer: QuorumAnswer | None = None

    def take(self, waiter: Waiter, request: Join) -> None:
        """Records a join request. A repeated request keeps the arrival time of the original."""
        earlier = self.joins.get(request.member)
        if earlier is not None:
            waiter.since = earlier[0].since
        self.joins[request.member] = (waiter, request)
        self.completions.pop(request.member, None)

    def clear(self) -> None:
        """Drops all pending requests without replying."""
        self.joins.clear()
        self.completions.clear()

    def _take_all(self) -> dict[str, Waiter]:
        """Returns all open requests, and forgets them."""
        waiting = {member: waiter for member, (waiter, _) in self.joins.items()} | self.completions
        self.clear()
        return waiting

    # --- answers -------------------------------------------------------------------------------------------

    def answer(self, answer: QuorumAnswer, waiting: Mapping[str, Waiter]) -> list[Effect]:
        """Sends the quorum to its members."""
        self.answered = dict(waiting)
        effects: list[Effect] = []
        for route, recipients in _by_route(waiting).items():
            self.last_answer = replace(answer, recipients=recipients)
            effects.append(Send(route, self.last_answer))
        return effects

    def answer_again(self, answer: QuorumAnswer, member: str, waiter: Waiter) -> Effect:
        """Repeats the quorum for one member: the agent that should have delivered it was lost."""
        return Send(waiter.route, replace(answer, recipients=[_recipient(member, waiter)]))

    def reset(self, why: str) -> list[Effect]:
        """Tells all waiting members to join again."""
        return [
            Send(route, QuorumReset(self._job, self._group, recipients, f"quorum reset: {why}"))
            for route, recipients in _by_route(self._take_all()).items()
        ]

    def reset_one(self, member: str, waiter: Waiter, why: str) -> Effect:
        """Tells one member to join again."""
        return Send(waiter.route, QuorumReset(self._job, self._group, [_recipient(member, waiter)], why))

    def complete_all(self, call: int) -> list[Effect]:
        """Tells all waiting members that this wrapped call is over."""
        return [
            Send(route, Completed(self._job, self._group, recipients, call))
            for route, recipients in _by_route(self._take_all()).items()
        ]

    def complete_one(self, member: str, waiter: Waiter, call: int) -> Effect:
        """Tells one member that the call it asks for is over."""
        return Send(waiter.route, Completed(self._job, self._group, [_recipient(member, waiter)], call))

    def refuse_all(self, why: str) -> list[Effect]:
        """Refuses all joins: the processes of an earlier generation have to end."""
        waiting, self.joins = self.joins, {}
        self.completions.clear()
        return [Send(waiter.route, refused(request, "STALE_GENERATION", why)) for waiter, request in waiting.values()]

    def refuse_one(self, member: str, why: str) -> list[Effect]:
        """Refuses the join of one member, if it waits: its process has to end."""
        waiting = self.joins.pop(member, None)
        return [Send(waiting[0].route, refused(waiting[1], "STALE_GENERATION", why))] if waiting else []


def refused(request: Join | Complete, code: Literal["UNKNOWN_MEMBER", "STALE_GENERATION"], why: str) -> Refused:
    """Builds the ``Refused`` reply to a member's request, with ``why`` as the user-facing reason."""
    return Refused(request.request, code, why, request.job, request.member, request.incarnation)


def _recipient(member: str, waiter: Waiter) -> Recipient:
    return Recipient(member, waiter.incarnation, waiter.request)


def _by_route(waiting: Mapping[str, Waiter]) -> dict[bytes, list[Recipient]]:
    routes: dict[bytes, list[Recipient]] = {}
    for member, waiter in waiting.items():
        routes.setdefault(waiter.route, []).append(_recipient(member, waiter))
    return routes
