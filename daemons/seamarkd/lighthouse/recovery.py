"""What a restarted lighthouse has to hear first: the last quorum, from each node of the job.

Until then it publishes no failure, because it does not know which iteration the failure ends. It keeps reports of
losses, and the agents repeat them until they are acknowledged.
"""

from __future__ import annotations

from collections.abc import Collection, Set

from msgspec.structs import replace

from seamark._base.shortening import listed
from seamark.protocol.messages import Failure, MemberLost, Slot, StoreLost
from seamarkd.lighthouse.incidents import away
from seamarkd.lighthouse.membership import Membership

ANNOUNCEMENT_TIME = 5.0
"""Seconds in which a node has announced its living workers after its last quorum, with all repetitions. A worker that
is announced later is new, and was in no iteration before."""


class Recovery:
    """What the nodes of a group have told a restarted lighthouse.

    Attributes:
        until: when the lighthouse stops waiting for them, in seconds.
    """

    def __init__(self) -> None:
        self.until = 0.0
        self._unheard: set[str] = set()
        self._iterations: dict[str, tuple[int, float]] = {}
        """By node: its last iteration, and when the node said so."""
        self._deferred: dict[str, MemberLost | StoreLost] = {}
        self.with_nodes: list[tuple[MemberLost, Slot]] = []
        """Members that were lost with their node meanwhile, and the slots that they had. They may have moved since."""

    @property
    def running(self) -> bool:
        """Whether the lighthouse still waits for a node."""
        return bool(self._unheard)

    @property
    def sentence(self) -> str:
        """What the group waits for, for people."""
        return "waits to hear from " + listed(sorted(self._unheard)) + " what the last quorum was"

    def begin(self, nodes: Set[str], until: float) -> None:
        """Waits for these nodes; for none if the job has just started."""
        self._unheard = set(nodes)
        self.until = until
        self.with_nodes.clear()

    def waits_for(self, node: str) -> bool:
        """Whether the lighthouse still waits for this node."""
        return node in self._unheard

    def heard(self, node: str) -> None:
        """This node has told its last quorum, or is lost."""
        self._unheard.discard(node)

    def keep_only(self, nodes: Collection[str]) -> None:
        """Stops waiting for nodes that the job has left."""
        self._unheard.intersection_update(nodes)

    def was_in(self, now: float, node: str, iteration: int) -> None:
        """Notes the last iteration of the node's workers."""
        self._iterations[node] = (iteration, now)

    def forget_empty_nodes(self, now: float) -> None:
        """Nodes that have announced no living worker by now have none."""
        self._iterations = {
            node: announcement
            for node, announcement in self._iterations.items()
            if now - announcement[1] <= ANNOUNCEMENT_TIME
        }

    def give_up(self) -> None:
        """Stops waiting."""
        self._unheard.clear()

    def defer(self, report: MemberLost | StoreLost) -> None:
        """Keeps a loss until the lighthouse knows which iteration it ends."""
        self._deferred[report.store.incarnation if isinstance(report, StoreLost) else report.incarnation] = report

    def take_deferred(self) -> list[MemberLost | StoreLost]:
        """Returns the losses that were kept, in their order."""
        deferred, self._deferred = self._deferred, {}
        return list(deferred.values())

    def cut_off(self, now: float, iteration: int, membership: Membership, active: Set[str]) -> list[Failure]:
        """Faults of nodes that were cut off while the others went on: their workers may wait in an old collective.

        A node tells its last iteration before it announces its living workers. It is checked when it has announced one.

        Args:
            now: seconds.
            iteration: the current one.
            membership: of the group.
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
    """Puts the losses that were kept in relation to the processes that fill the slots now.

    A process that died during the recovery was in its slot when the recovery began, even if its replacement has been
    announced since. If a process was announced as no other's replacement, on a node that has its place again, it
    replaces the process that died last. The agent has ended any other replacement, without a report.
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
