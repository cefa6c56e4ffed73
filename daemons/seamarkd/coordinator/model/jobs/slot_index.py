"""Finds a job's slots by member and by node. Each rank reports at a restart, so a report must not search all slots."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from seamark._protocol.messages import RolePlace, Slot

WHOLE_ROSTERS = 4
"""Number of a job's nodes that get the slots of all nodes, for a coordinator that is restored from a copy."""


class SlotIndex:
    """A list of slots by member and by node.

    Attributes:
        slots: the list, which must not change.
        by_member: the slot of each member.
        by_node: the slots of each node, in the order of the ranks.
        counts: the number of slots of each node, in the same order.
        witnesses: the nodes that get the whole roster. They are far apart, because neighbours tend to fail together.
    """

    def __init__(self, slots: list[Slot]) -> None:
        self.slots = slots
        self.by_member = {slot.member: slot for slot in slots}
        self.by_node: dict[str, list[Slot]] = {}
        for slot in slots:
            self.by_node.setdefault(slot.node, []).append(slot)
        self.counts = {node: len(own) for node, own in self.by_node.items()}
        stride = max(1, math.ceil(len(self.by_node) / WHOLE_ROSTERS))
        self.witnesses = frozenset(list(self.by_node)[::stride])

    def role_places(self, roles: Mapping[str, str]) -> dict[str, RolePlace]:
        """Numbers the ranks within the ``roles`` of their nodes, as torchrun does. Empty if all have the same role."""
        if len(set(roles.values())) < 2:
            return {}
        sizes: Counter[str] = Counter()
        first_ranks = {}
        for node, role in roles.items():
            first_ranks[node] = sizes[role]
            sizes[role] += self.counts[node]
        return {node: RolePlace(first_ranks[node], sizes[role]) for node, role in roles.items()}
