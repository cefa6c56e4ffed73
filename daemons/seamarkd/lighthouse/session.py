"""Tracks a group's progress: the last quorum, its iteration, and the current call of the wrapped function."""

from __future__ import annotations

from collections.abc import Sequence

from seamark._protocol.messages import Join, LastQuorum, Roster
from seamarkd.lighthouse.iteration import next_iteration
from seamarkd.lighthouse.quorum import PreviousQuorum, next_quorum_id


class Session:
    """The group state that carries over from one quorum to the next.

    Args:
        floor: exclusive lower bound for quorum ids (the daemon's epoch in the upper bits).

    Attributes:
        iteration: the iteration of the last quorum; -1 before the first.
        restarts: the number of quorums that restarted the wrapped function.
        call: number of the wrapped call that the members are in, or have completed.
        done: whether the members have completed that call.
        fresh: whether this call follows an earlier call and has had no quorum yet.
        previous: the last quorum.
        active, active_in: the last quorum's members that take part in this call, and their generation.
    """

    def __init__(self, floor: int) -> None:
        self.iteration = -1
        self.restarts = 0
        self.call = 0
        self.done = False
        self.fresh = False
        self.previous: PreviousQuorum | None = None
        self.active: frozenset[str] = frozenset()
        self.active_in = -1
        self._floor = floor
        self._base_iteration = -1

    @property
    def quorum_id(self) -> int:
        """The id of the last quorum, or 0 before the first quorum."""
        return self.previous.quorum_id if self.previous else 0

    def renew(self, roster: Roster) -> None:
        """Resets the call state for a new generation, or for the current generation after a lighthouse restart."""
        if roster.running:
            # In case no node remembers more. A failure event with too high an iteration still ends the current one.
            self.iteration = max(self.iteration, roster.base_iteration)
        # New processes begin the script again: none of them has what an earlier call returned.
        self.call, self.done, self.fresh = 0, False, False
        if self.previous is not None:
            # The members of the last quorum ended with their generation.
            self.previous = PreviousQuorum(self.previous.quorum_id)
        self._base_iteration = max(self._base_iteration, roster.base_iteration)

    def recover(self, last: LastQuorum) -> None:
        """Merges in the last quorum that a node reports to a restarted lighthouse."""
        if last.call >= self.call:
            self.done = last.completed or (self.done and last.call == self.call)
            self.call, self.fresh = last.call, False
        if self.previous is None or last.quorum_id > self.previous.quorum_id:
            self.previous = PreviousQuorum(last.quorum_id, frozenset(last.members))
            self.active, self.active_in = self.previous.members, last.generation
            self.iteration = max(self.iteration, last.iteration)
            self.restarts = max(self.restarts, last.restarts)

    def has_completed(self, call: int) -> bool:
        """Whether this wrapped call is over."""
        return call < self.call or (self.done and call == self.call)

    def begin_call(self, call: int) -> None:
        """Begins a new wrapped call, without members so far."""
        self.call, self.done = call, False
        self.fresh = True
        self.active = frozenset()

    def advance(self, generation: int, chosen: Sequence[str], requests: Sequence[Join]) -> int:
        """Records a new quorum of the ``chosen`` members, and updates the iteration and the restart count.

        Returns:
            The id of the quorum: not below the last one that any of the requests names.
        """
        carried = max(
            (PreviousQuorum(r.quorum_id, frozenset(r.quorum_members)) for r in requests if r.quorum_members),
            key=lambda quorum: quorum.quorum_id,
            default=None,
        )
        previous = self.previous
        if carried is not None and (previous is None or carried.quorum_id > previous.quorum_id):
            previous = carried
        commit_failures = max(r.commit_failures for r in requests)
        quorum_id = next_quorum_id(previous, chosen, commit_failures, floor=self._floor)
        known_before = max([self.iteration, self._base_iteration, *(r.iteration for r in requests)])
        self.iteration = next_iteration([r.iteration for r in requests], self.iteration, self._base_iteration)
        again = known_before >= 0 and not self.fresh
        self.restarts = max([self.restarts, *(r.restarts for r in requests)]) + int(again)
        self.fresh = False
        self.previous = PreviousQuorum(quorum_id, frozenset(chosen))
        self.active, self.active_in = frozenset(chosen), generation
        return quorum_id
