"""The rules of the lighthouse for one job."""

from __future__ import annotations

from seamark._protocol.messages import (
    RANKS,
    Cause,
    Complete,
    Join,
    MemberFaulted,
    MemberLost,
    MemberStarted,
    Message,
    QuorumAnswer,
    Roster,
    Slot,
    StoreAddress,
)
from seamarkd.common.effects import Effect, Publish, Send
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.group import Group
from support.job_specs import job_spec

WORLD = 4
STORE = StoreAddress("127.0.0.1", 29502, "s0")
KILLED = Cause(kind="signal", status=9, text="killed by SIGKILL")


class Bench:
    """A group of four on one node, its clock, and everything it said."""

    def __init__(self, min_members: int = WORLD) -> None:
        self.now = 100.0
        self.said: list[Effect] = []
        self.request = 0
        self.incarnations = {member: f"{member}#0" for member in members()}
        self.last = dict.fromkeys(members(), -1)
        self.group = Group("job", RANKS, EventLog("job", 1), 1 << 32, lambda node: self.now)
        self.do(self.group.set_roster(self.now, roster(0, min_members=min_members)))
        for member in members():
            self.start(member)

    def do(self, effects: list[Effect]) -> list[Effect]:
        self.said += effects
        return effects

    def sent[T: Message](self, kind: type[T]) -> list[T]:
        return [effect.message for effect in self.said if isinstance(effect, Send) and isinstance(effect.message, kind)]

    def published[T: Message](self, kind: type[T]) -> list[T]:
        return [
            effect.message for effect in self.said if isinstance(effect, Publish) and isinstance(effect.message, kind)
        ]

    def start(self, member: str, generation: int = 0) -> None:
        node = self.group.membership.members[member].slot.node
        started = MemberStarted(0, "job", generation, member, self.incarnations[member], node)
        self.do(self.group.started(self.now, started))

    def join(self, *ranks: int, generation: int = 0, call: int = 0) -> None:
        for rank in ranks:
            member = f"job/{rank}"
            self.request += 1
            join = Join(
                job="job",
                group=RANKS,
                generation=generation,
                member=member,
                incarnation=self.incarnations[member],
                request=self.request,
                iteration=self.last[member],
                restarts=0,
                quorum_id=0,
                quorum_members=[],
                commit_failures=1 if self.last[member] >= 0 else 0,
                call=call,
            )
            answers = self.do(self.group.join(self.now, f"w{rank}".encode(), join))
            for effect in answers:
                if isinstance(effect, Send) and isinstance(effect.message, QuorumAnswer):
                    for recipient in effect.message.recipients:
                        self.last[recipient.member] = effect.message.iteration

    def fault(self, rank: int, cause: Cause, iteration: int = 0) -> None:
        member = f"job/{rank}"
        report = MemberFaulted("job", member, self.incarnations[member], iteration, cause, self.now)
        self.do(self.group.failures.faulted(self.now, report))

    def lose(self, rank: int, *, replaced: bool = True) -> None:
        member = f"job/{rank}"
        old = self.incarnations[member]
        new = f"{member}#{int(old.rpartition('#')[2]) + 1}" if replaced else ""
        report = MemberLost(0, "job", 0, member, old, KILLED, -1.0, self.now, "canary", new)
        self.do(self.group.failures.lost(self.now, report))
        if replaced:
            self.incarnations[member] = new
            self.last[member] = -1

    def complete(self, *ranks: int, iteration: int = 0, call: int = 0) -> None:
        for rank in ranks:
            member = f"job/{rank}"
            self.request += 1
            request = Complete("job", RANKS, 0, member, self.incarnations[member], self.request, iteration, call)
            self.do(self.group.complete(self.now, f"w{rank}".encode(), request))


def members() -> list[str]:
    return [f"job/{rank}" for rank in range(WORLD)]


def roster(generation: int, base: int = -1, min_members: int = WORLD) -> Roster:
    spec = job_spec(nproc_per_node=WORLD, max_restarts=3)
    slots = [Slot(member, rank, rank, "n0", 0) for rank, member in enumerate(members())]
    return Roster(
        1, "job", generation, "replace", min_members, slots, STORE, "127.0.0.1", 29500, base, 30.0, 120.0, 3, spec
    )
