"""Rebuilds a group's state after a lighthouse restart, from the last quorum that each node reports.

No failure is published during recovery, because the iteration that it interrupts is unknown. Loss reports are deferred,
and the agents resend them until they are acknowledged.
"""

from __future__ import annotations

from collections.abc import Collection, Set

from msgspec.structs import replace

from seamark._base.shortening import listed
from seamark._protocol.messages import Failure, MemberLost, Slot, StoreLost
from seamarkd.lighthouse.incidents import away
from seamarkd.lighthouse.membership import Membership

ANNOUNCEMENT_TIME = 5.0
"""Seconds, including retries, that a node needs to announce its live workers after reporting its last quorum.

A worker that is announced later is new and has not taken part in any iteration.
"""


class Recovery:
    """Collects the reports that a group's nodes send to a restarted lighthouse.

    Attributes:
        until: the deadline for these reports, in seconds.
    """

    def __init__(self) -> None:
        self.until = 0.0
        self._unheard: set[str] = set()
        self._iterations: dict[str, tuple[int, float]] = {}
        """Maps each node to the last iteration that it reported and the time of the report."""
        self._deferred: dict[str, MemberLost | StoreLost] = {}
        self.with_nodes: list[tuple[MemberLost, Slot]] = []
        """The members lost with their node during recovery, with the slots they had then. They may have moved since."""

    @property
    def running(self) -> bool:
        """Whether the lighthouse still waits for a node."""
        return bool(self._unheard)

    @property
    def sentence(self) -> str:
        """A status message that lists the nodes that have not reported yet."""
        return "waits to hear from " + listed(sorted(self._unheard)) + " what the last quorum was"

    def begin(self, nodes: Set[str], until: float) -> None:
        """Starts waiting for reports from ``nodes``, which is empty for a job that has just started."""
        self._unheard = set(nodes)
        self.until = until
        self.with_nodes.clear()

    def waits_for(self, node: str) -> bool:
        """Whether the lighthouse still waits for this node."""
        return node in self._unheard

    def heard(self, node: str) -> None:
        """Stops waiting for ``node``, because it has reported its last quorum or is lost."""
        self._unheard.discard(node)

    def keep_only(self, nodes: Collection[str]) -> None:
        """Stops waiting for nodes that the job has left."""
        self._unheard.intersection_update(nodes)

    def was_in(self, now: float, node: str, iteration: int) -> None:
        """Notes the last iteration of the node's workers."""
        self._iterations[node] = (iteration, now)

    def forget_empty_nodes(self, now: float) -> None:
        """Drops the recorded iteration of nodes that announced no live worker within ``ANNOUNCEMENT_TIME``."""
        self._iterations = {
            node: announcement
            for node, announcement in self._iterations.items()
            if now - announcement[1] <= ANNOUNCEMENT_TIME
        }

    def give_up(self) -> None:
        """Ends recovery without waiting for the remaining nodes."""
        self._unheard.clear()

    def defer(self, report: MemberLost | StoreLost) -> None:
        """Stores a loss report until the lighthouse knows which iteration it interrupts."""
        self._deferred[report.store.incarnation if isinstance(report, StoreLost) else report.incarnation] = report

    def take_deferred(self) -> list[MemberLost | StoreLost]:
        """Returns the deferred loss reports in order of arrival, and clears them."""
        deferred, self._deferred = self._deferred, {}
        return list(deferred.values())

    def cut_off(self, now: float, iteration: int, membership: Membership, active: Set[str]) -> list[Failure]:
        """Returns a fault for each node that missed a quorum, since its workers may be stuck in an old collective.

        A node reports its last iteration before it announces its live workers, so it is checked only once it has
        announced a worker.

        Args:
            now: the current time, in seconds.
            iteration: the group's current iteration.
            membership: the group's members.
            active: the members of the last quorum.
        """
        found: list[Failure] = []
        for node, (last, _) in list(self._iterations.items()):
            here = [state for state in membership.on_node(node) if state.slot.member in membership.living]
            if not here:
                continue
            del self._iterations[node]
            if last < iteration and not any(state.slot.member in active for state in here):
                found.append(away(now, here[0].slot, here[0].incarnation, last, iteration))
        return found


def follow_replacements(
    deferred: list[MemberLost | StoreLost], membership: Membership, answered: Set[str]
) -> list[MemberLost | StoreLost]:
    """Reconciles deferred loss reports with the processes that now occupy the members' slots.

    A process that died during recovery occupied its slot when recovery began, even if its replacement has been
    announced since. When a node regains a slot, it may announce a process that no report names as a replacement. That
    process is taken to replace the last one that died: the agent has stopped any other replacement without reporting
    it.
    """
    chains: dict[str, list[MemberLost]] = {}
    for report in deferred:
        if isinstance(report, MemberLost) and membership.reported(report) is not None:
            chains.setdefault(report.member, []).append(report)
    followed: dict[int, MemberLost] = {}
    for member, chain in chains.items():
        state, last = membership.members[member], chain[-1]
        if state.lost or member in answered:
            continue
        announced, state.incarnation = state.incarnation, chain[0].incarnation
        if announced and all(link.incarnation != announced for link in chain):
            followed[id(last)] = replace(last, replacement=announced)
    return [followed.get(id(report), report) for report in deferred]
