"""An agent's beats through real sockets, and a lighthouse that goes and comes back meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import zmq

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import Beat, BeatAnswer, Message, NodeGpus, NodeHello
from seamark._protocol.sockets import make_socket
from seamarkd.agent.actions.sockets import AgentSockets
from seamarkd.agent.rules.core import Agent
from seamarkd.lighthouse.shell import LighthouseShell

pytestmark = pytest.mark.integration

DEADLINE = 20.0


async def until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        await asyncio.sleep(0.01)


@contextlib.contextmanager
def lighthouse(address: str, events: str, epoch: int, beat_interval: float) -> Iterator[LighthouseShell]:
    context: zmq.Context[Any] = zmq.Context()
    shell = LighthouseShell(context, address, events, epoch, beat_interval=beat_interval)
    try:
        yield shell
    finally:
        shell.close()
        # Its addresses are free when this returns.
        context.term()


def agent_sockets(
    context: zmq.Context[Any], directory: Any, address: str, events: str, coordinator: str | None = None
) -> AgentSockets:
    return AgentSockets(
        context,
        Agent("node", lambda: "i", has_coordinator=False),
        lambda _: None,
        address=f"ipc://{directory}/agent",
        lighthouse=address,
        events=events,
        coordinator=coordinator,
    )


def test_an_agent_introduces_itself_once_for_all_beats_that_nobody_knew(tmp_path: Any) -> None:
    """A lighthouse that comes back finds some of each node; of thousands it would have to read a hello for each."""

    async def scenario() -> None:
        context: zmq.Context[Any] = zmq.Context()
        router = make_socket(context, zmq.ROUTER)
        router.bind("tcp://127.0.0.1:*")
        received: list[tuple[bytes, Message]] = []

        def beats() -> int:
            while router.poll(0):
                route, *frames = router.recv_multipart()
                received.append((route, decode(frames)))
            return sum(isinstance(message, Beat) for _, message in received)

        def stranger(messages: list[tuple[bytes, Message]]) -> None:
            for route, message in messages:
                if isinstance(message, Beat):
                    router.send_multipart([route, *encode(BeatAnswer(2, message.sequence, False))])

        sockets = agent_sockets(context, tmp_path, router.getsockopt_string(zmq.LAST_ENDPOINT), "tcp://127.0.0.1:1")
        try:
            await sockets.start("127.0.0.1", 1)
            await until(lambda: beats() >= 5, "five beats")
            first = list(received)
            stranger(first)
            await until(lambda: beats() >= 8, "three more")
            hellos = [index for index, (_, message) in enumerate(received) if isinstance(message, NodeHello)]
            assert len(hellos) == 2, "at its start, and once for the five"
            stranger(received[hellos[1] + 1 :])
            await until(lambda: beats() >= 11, "three more")
            assert sum(isinstance(message, NodeHello) for _, message in received) == 3, "it may have been lost"
        finally:
            sockets.close()
            context.destroy(linger=0)

    asyncio.run(scenario())


def test_an_agent_beats_as_often_as_the_lighthouse_says_and_introduces_itself_to_the_next_one(tmp_path: Any) -> None:
    async def scenario() -> None:
        context: zmq.Context[Any] = zmq.Context()

        try:
            with lighthouse("tcp://127.0.0.1:0", "tcp://127.0.0.1:0", 1, 0.5) as first:
                address, events = first.address, first.events
                sockets = agent_sockets(context, tmp_path, address, events)
                await sockets.start("127.0.0.1", 1)
                await until(lambda: sockets._beat_interval == 0.5, "the interval of the first one")
            with lighthouse(address, events, 2, 0.05) as second:
                await until(lambda: sockets._beat_interval == 0.05, "the interval of the second one")
                assert "node" in second.core.nodes.nodes
            sockets.close()
        finally:
            context.destroy(linger=0)

    asyncio.run(scenario())


def test_an_agent_tells_its_gpus_to_the_coordinator(tmp_path: Any) -> None:
    gpus, address = NodeGpus(["3"], ["CUDA_VISIBLE_DEVICES"]), f"ipc://{tmp_path}/coordinator"

    async def first_hello(router: zmq.Socket[Any]) -> NodeHello:
        hellos: list[NodeHello] = []

        def answer() -> bool:
            while router.poll(0):
                route, *frames = router.recv_multipart()
                if isinstance(message := decode(frames), Beat):
                    router.send_multipart([route, *encode(BeatAnswer(1, message.sequence, False))])
                elif isinstance(message, NodeHello):
                    hellos.append(message)
            return bool(hellos)

        router.bind(address)
        await until(answer, "a hello")
        return hellos[0]

    async def scenario() -> None:
        context: zmq.Context[Any] = zmq.Context()
        sockets = agent_sockets(context, tmp_path, f"ipc://{tmp_path}/none", f"ipc://{tmp_path}/events", address)
        try:
            await sockets.start("127.0.0.1", 1, gpus)
            assert (await first_hello(make_socket(context, zmq.ROUTER))).gpus == gpus
        finally:
            sockets.close()
            context.destroy(linger=0)

    asyncio.run(scenario())
