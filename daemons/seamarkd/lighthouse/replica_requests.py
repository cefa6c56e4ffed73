"""The requests of replica groups for the next quorum, and how the last ones were answered."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from seamark._protocol.messages import (
    REPLICAS,
    Acknowledged,
    QuorumReset,
    Recipient,
    Replica,
    ReplicaJoin,
    ReplicaQuorum,
    ReplicaWithdraw,
)
from seamarkd.common.effects import Effect, Send

OVER = -1
"""Sentinel reply number for a request that was reset or withdrawn."""


class Waiting(Struct):
    """A replica group's pending join request, with its reply route and arrival time."""

    request: ReplicaJoin
    route: bytes
    since: float


class ReplicaRequests:
    """The open requests of a job's replica groups.

    Attributes:
        joins: by member, the requests for the next quorum.
        newcomers: by member, the requests of another process under its name, until a probe shows which of them lives.
    """

    def __init__(self, job: str) -> None:
        self.joins: dict[str, Waiting] = {}
        self.newcomers: dict[str, Waiting] = {}
        self._job = job
        self._answered: dict[str, tuple[int, int]] = {}
        """Maps each incarnation to the number of its last answered request and the number of that reply."""
        self._answer = 0
        """The number of the current quorum reply. It increases with each reply and each invalidation."""

    def is_old(self, request: ReplicaJoin) -> bool:
        """Whether a later request of this process was answered."""
        return request.request < self._last_answered(request.replica.incarnation)[0]

    def answer_again(
        self, route: bytes, request: ReplicaJoin, quorum_id: int, participants: list[Replica]
    ) -> Effect | None:
        """Repeats the answer to a repeated request; None for a new request."""
        number, answer = self._last_answered(request.replica.incarnation)
        if request.request != number:
            return None
        recipients = [_recipient(request)]
        if answer == self._answer:
            return Send(route, ReplicaQuorum(self._job, recipients, quorum_id, participants))
        # If the member already has the answer, it does not wait, and ignores this.
        return Send(route, QuorumReset(self._job, REPLICAS, recipients, "quorum reset: the request is outdated"))

    def answer(self, chosen: Iterable[Waiting], quorum_id: int, participants: list[Replica]) -> list[Effect]:
        """Sends the quorum to its members, once for each connection."""
        self._answer += 1
        effects: list[Effect] = []
        for route, recipients in _by_route(chosen).items():
            effects.append(Send(route, ReplicaQuorum(self._job, recipients, quorum_id, participants)))
            for recipient in recipients:
                self._answered[recipient.incarnation] = (recipient.request, self._answer)
        return effects

    def invalidate_answer(self) -> None:
        """Prevents the last quorum reply from being resent, because that quorum has lost a member."""
        self._answer += 1

    def reset(self, why: str) -> list[Effect]:
        """Tells all waiting members to join again."""
        waiting, self.joins = self.joins, {}
        for waiter in waiting.values():
            # A repetition of the request may be under way: each request has one answer.
            self._answered[waiter.request.replica.incarnation] = (waiter.request.request, OVER)
        return [
            Send(route, QuorumReset(self._job, REPLICAS, recipients, f"quorum reset: {why}"))
            for route, recipients in _by_route(waiting.values()).items()
        ]

    def withdraw(self, route: bytes, withdrawal: ReplicaWithdraw, note: str) -> list[Effect]:
        """Cancels a join request whose caller has stopped waiting, so that the next quorum excludes the member."""
        for requests in (self.newcomers, self.joins):
            waiting = requests.get(withdrawal.replica_id)
            if (
                waiting is not None
                and waiting.request.replica.incarnation == withdrawal.incarnation
                and waiting.request.request <= withdrawal.request
            ):
                del requests[withdrawal.replica_id]
        number, _ = self._last_answered(withdrawal.incarnation)
        if withdrawal.request > number:
            self._answered[withdrawal.incarnation] = (withdrawal.request, OVER)
        return [Send(route, Acknowledged(withdrawal.request, note))]

    def forget_all_but(self, incarnations: set[str]) -> None:
        """Drops the reply records of all processes except ``incarnations``."""
        self._answered = {
            incarnation: answered for incarnation, answered in self._answered.items() if incarnation in incarnations
        }

    def _last_answered(self, incarnation: str) -> tuple[int, int]:
        return self._answered.get(incarnation, (-1, OVER))


def _recipient(request: ReplicaJoin) -> Recipient:
    return Recipient(request.replica.replica_id, request.replica.incarnation, request.request)


def _by_route(waiting: Iterable[Waiting]) -> dict[bytes, list[Recipient]]:
    routes: dict[bytes, list[Recipient]] = {}
    for waiter in waiting:
        routes.setdefault(waiter.route, []).append(_recipient(waiter.request))
    return routes
