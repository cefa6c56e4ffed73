"""Tracks a group's members: their roster slots, their processes, and which of them a quorum must wait for."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from seamark._protocol.messages import MemberLost, MemberStarted, Roster, Slot


class MemberState(Struct):
    """A member's slot in the roster, and its process.

    ``incarnation`` is empty while the member has no process, or while its agent has not announced the process to a
    restarted lighthouse. ``lost`` is the incarnation whose loss was published last. ``presumed``: no agent reported
    that loss, and the process may come back with its node.
    """

    slot: Slot
    incarnation: str = ""
    lost: str = ""
    presumed: bool = False

    @property
    def is_unheard(self) -> bool:
        """Whether no process and no loss has been reported for this member yet."""
        return not self.incarnation and not self.lost

    def is_elsewhere(self, node: str) -> bool:
        """Whether the slot is on another node, or has moved there."""
        return bool(node) and node != self.slot.node

    def may_lose(self, report: MemberLost) -> bool:
        """Returns whether a loss report is new and applies to this member.

        It applies to the current process, and to a predecessor that was replaced while no lighthouse was running.
        """
        if report.incarnation == self.lost:
            return False
        if self.incarnation in ("", report.incarnation):
            return True
        return bool(report.replacement) and report.replacement == self.incarnation


class Membership:
    """The members of a group, according to the roster and the agents' reports.

    Attributes:
        generation, placement: the numbers of the current roster; -1 and 0 before the first roster.
        members: the state of each member, keyed by name.
        living: the members that have a live process.
        expected: maps each member to the deadline, in seconds, until which the next quorum waits for it.
        dead: incarnations of this generation that are lost.
        places: all nodes that a roster has named so far.
    """

    def __init__(self) -> None:
        self.generation = -1
        self.placement = 0
        self.members: dict[str, MemberState] = {}
        self.living: set[str] = set()
        self.expected: dict[str, float] = {}
        self.dead: set[str] = set()
        self.places: set[str] = set()
        self._on_node: dict[str, list[str]] = {}
        self._join_timeout = 0.0
        self._start_timeout = 0.0

    @property
    def nodes(self) -> Collection[str]:
        """The nodes that the members are on."""
        return self._on_node.keys()

    def on_node(self, node: str) -> list[MemberState]:
        """The members of a node."""
        return [self.members[member] for member in self._on_node.get(node, ())]

    def reported(self, report: MemberLost) -> MemberState | None:
        """Returns the member that a loss report refers to, or None if the report's generation or node is stale."""
        state = self.members.get(report.member)
        if state is None or report.generation != self.generation or state.is_elsewhere(report.node):
            return None
        return state

    # --- rosters -------------------------------------------------------------------------------------------

    def renew(self, now: float, roster: Roster, patience: float) -> None:
        """Begins a new generation; the quorum waits for each member for ``patience`` seconds."""
        self.generation, self.placement = roster.generation, roster.placement
        self._join_timeout, self._start_timeout = roster.join_timeout, roster.start_timeout
        self.members = {slot.member: MemberState(slot) for slot in roster.slots}
        self.living.clear()
        self.dead.clear()
        self._on_node = {}
        self.places |= {slot.node for slot in roster.slots}
        for slot in roster.slots:
            self._on_node.setdefault(slot.node, []).append(slot.member)
        self.expected = {slot.member: now + patience for slot in roster.slots}

    def moves(self, roster: Roster) -> list[Slot]:
        """The slots that this roster moves to other nodes: their earlier processes have to end."""
        known = (slot for slot in roster.slots if slot.member in self.members)
        return [slot for slot in known if self.members[slot.member].is_elsewhere(slot.node)]

    def place(self, now: float, roster: Roster) -> None:
        """Applies a new placement: moves slots to other nodes, adds new slots, and stops waiting for omitted ones."""
        self.placement = roster.placement
        self.places |= {slot.node for slot in roster.slots}
        for slot in roster.slots:
            state = self.members.get(slot.member)
            if state is not None and state.slot.placed == slot.placed:
                continue
            if state is None:
                state = self.members[slot.member] = MemberState(slot)
            elif state.slot.node != slot.node:
                self._on_node[state.slot.node].remove(slot.member)
                self.dead |= {state.incarnation} - {""}
                self.living.discard(slot.member)
                state.incarnation, state.presumed = "", False
            state.slot = slot
            on_node = self._on_node.setdefault(slot.node, [])
            if slot.member not in on_node:
                on_node.append(slot.member)
            if not state.incarnation:
                self.expected[slot.member] = now + self._join_timeout
        for member in self.members.keys() - {slot.member for slot in roster.slots}:
            self.expected.pop(member, None)

    # --- processes -----------------------------------------------------------------------------------------

    def started(self, now: float, report: MemberStarted) -> None:
        """Records a member's new process and makes the next quorum wait for it. Stale reports are ignored."""
        state = self.members.get(report.member)
        if state is None or report.generation != self.generation or state.incarnation == report.incarnation:
            return
        if state.is_elsewhere(report.node):
            # The member has moved to another node since.
            return
        if report.incarnation in self.dead:
            if not (state.presumed and state.lost == report.incarnation and not state.incarnation):
                # The announcement was delayed: this process is dead.
                return
            self.dead.discard(report.incarnation)
            state.lost = ""
            state.presumed = False
        state.incarnation = report.incarnation
        self.living.add(report.member)
        self.expected[report.member] = now + self._start_timeout

    def fill(self, now: float, state: MemberState, incarnation: str) -> None:
        """Assigns a replacement process to a member and makes the next quorum wait for it."""
        state.incarnation = incarnation
        self.living.add(state.slot.member)
        self.expected[state.slot.member] = now + self._join_timeout

    def vacate(self, state: MemberState) -> None:
        """Marks a member as having no process, so that quorums stop waiting for it."""
        state.incarnation = ""
        self.living.discard(state.slot.member)
        self.expected.pop(state.slot.member, None)

    def exclude_absent(self) -> None:
        """Makes presumed losses final, so that members of lost nodes can return only in a new generation."""
        for state in self.members.values():
            state.presumed = False

    def end(self) -> None:
        """Clears the live and expected members when the job ends."""
        self.living.clear()
        self.expected.clear()

    def expect_unheard(self, node: str, until: float) -> None:
        """Makes the next quorum wait for the unannounced members on ``node``, at least up to the time ``until``."""
        for member in (state.slot.member for state in self.on_node(node) if state.is_unheard):
            self.expected[member] = max(until, self.expected.get(member, until))

    def expect_all(self, now: float) -> None:
        """Makes the next quorum wait for all live members, at the start of a new call of the wrapped function."""
        self.expected = dict.fromkeys(self.living, now + self._start_timeout)
