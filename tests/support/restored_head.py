"""A coordinator that was restored from a copy of its database."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import (
    Beat,
    Message,
    NodeHello,
    Roster,
    Welcome,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.adoption import SETTLE_TIME
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.jobs.record import JobRecord


def sent[T: Message](effects: list[Effect], kind: type[T]) -> list[T]:
    return [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


class Head:
    """A restored coordinator with two nodes of two slots each."""

    def __init__(self, *records: JobRecord) -> None:
        self.now = 100.0
        self.core = Coordinator(400_000)
        self.core.restore(self.now, [(stored, []) for stored in records])
        self.core.inventory.begin(self.now)

    def send(self, route: str, message: Message) -> list[Effect]:
        return self.core.handle(self.now, route.encode(), message)

    def hello(self, node: str, *rosters: Roster, software: str = "seamark 0.2.0") -> list[Effect]:
        """An agent introduces itself, is asked for its jobs, and tells them."""
        hello = NodeHello(node, f"i{node}", "ipc:///a", 2, software)
        (welcome,) = sent(self.send(node, hello), Welcome)
        if not welcome.tell_jobs:
            return []
        told = [effect for message in rosters for effect in self.send(node, message)]
        effects = self.send(node, replace(hello, told_jobs=True))
        assert not sent(effects, Welcome)[0].tell_jobs, "it is asked once"
        return [*told, *effects]

    def pass_time(self, seconds: float = SETTLE_TIME) -> list[Effect]:
        """The agents go on beating."""
        effects: list[Effect] = []
        until = self.now + seconds
        while self.now < until:
            self.now += 0.5
            for name, node in self.core.nodes.items():
                self.core.handle(self.now, node.route, Beat(name, f"i{name}", 1))
            effects += self.core.tick(self.now)
        return effects
