"""Two agents introduce themselves with one name: the second is a successor, a replacement or a clone."""

from __future__ import annotations

from seamark._protocol.messages import Beat, NodeHello, Refused, Welcome
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.nodes.name_claims import HELD, HELD_AGAINST_REFUSED, SHOWN
from seamarkd.lighthouse.nodes import NodeWatch

SENTENCE = "the name n is in use by the host at 10.0.0.1, so the agent at 10.0.0.2 was refused"


def hello(agent: str, host: int, node: str = "n") -> NodeHello:
    return NodeHello(node, agent, f"tcp://10.0.0.{host}:{4000 + len(agent)}", 8)


class Head:
    """A coordinator that knows the agent "first" on host 1."""

    def __init__(self) -> None:
        self.core = Coordinator(1)
        assert self.answer(0.0, "first", 1) == "welcome"

    def answer(self, now: float, agent: str, host: int) -> str:
        for effect in self.core.handle(now, agent.encode(), hello(agent, host)):
            if isinstance(effect, Send) and isinstance(effect.message, Welcome | Refused):
                return effect.message.reason if isinstance(effect.message, Refused) else "welcome"
        return ""

    def beat(self, now: float, agent: str = "first") -> None:
        self.core.handle(now, agent.encode(), Beat("n", agent, 1))

    def shown(self, now: float) -> tuple[str, list[str]]:
        (node,) = self.core.status(now, 1).nodes
        return node.host, [problem.partition(":")[0] for problem in node.problems]


def test_a_clone_is_refused_and_the_status_names_both_addresses_for_a_while() -> None:
    head = Head()
    assert head.answer(0.1, "clone", 2) == ""
    head.beat(1.0)
    assert head.answer(1.1, "clone", 2).startswith(SENTENCE)
    head.beat(1.5)
    assert head.shown(1.5) == ("10.0.0.1", [SENTENCE])
    head.beat(SHOWN + 1.0)
    assert head.shown(SHOWN + 1.0) == ("10.0.0.1", [])


def test_a_restarted_agent_is_accepted_at_once() -> None:
    assert Head().answer(0.01, "successor", 1) == "welcome"


def test_a_host_with_a_new_address_is_accepted_when_the_former_one_is_silent() -> None:
    head = Head()
    assert head.answer(0.1, "replacement", 2) == ""
    head.beat(0.2)
    assert head.answer(1.1, "replacement", 2) == "", "that beat may have been on its way"
    assert head.answer(0.3 + HELD, "replacement", 2) == "welcome"
    head.beat(3.0, "replacement")
    assert head.shown(3.0) == ("10.0.0.2", [])


def test_a_clone_that_tries_again_does_not_get_the_name_while_the_first_agent_restarts() -> None:
    head = Head()
    head.answer(0.1, "clone", 2)
    head.beat(1.0)
    assert head.answer(1.1, "clone", 2).startswith(SENTENCE)
    assert head.answer(11.0, "next clone", 2) == ""
    assert head.answer(12.0, "successor", 1) == "welcome"
    assert head.answer(12.5, "next clone", 2).startswith(SENTENCE)
    assert head.answer(13.0 + HELD_AGAINST_REFUSED, "last clone", 2) == "welcome"


def test_the_lighthouse_keeps_a_name_for_the_host_that_beats() -> None:
    watch = NodeWatch()
    watch.hello(0.0, b"first", hello("first", 1))
    assert watch.is_taken(0.1, hello("clone", 2))
    assert not watch.is_taken(0.1, hello("successor", 1))
    assert not watch.is_taken(1.0, hello("replacement", 2))
    watch.hello(0.0, b"rank", hello("rank", 1, "job/0"))
    assert not watch.is_taken(0.1, hello("moved rank", 2, "job/0"))
