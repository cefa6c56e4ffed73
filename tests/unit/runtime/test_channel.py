"""A ZeroMQ socket on the event loop: no message is lost, at a low rate or in a flood."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import zmq

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import Acknowledged, Beat, IncidentsRequest, JobSignalled, Message, Refused, StopJob
from seamark._protocol.sockets import make_socket
from seamarkd.runtime.channel import RUSH_DRAINS, Channel
from seamarkd.runtime.unexpected import report_unexpected

MANY = 20_000


class Echo:
    """A ROUTER channel that answers every message, and a DEALER that talks to it."""

    def __init__(self) -> None:
        self.context: zmq.Context[Any] = zmq.Context()
        router = make_socket(self.context, zmq.ROUTER)
        port = router.bind_to_random_port("tcp://127.0.0.1")
        self.heard: list[int] = []
        self.channel = Channel(router, self._on_message)
        self.dealer = make_socket(self.context, zmq.DEALER)
        self.dealer.connect(f"tcp://127.0.0.1:{port}")
        self.answered = 0

    def _on_message(self, route: bytes, message: Message) -> None:
        assert isinstance(message, Acknowledged)
        self.heard.append(message.request)
        self.channel.send(message, route)

    async def ask(self, number: int) -> None:
        """Sends one message and waits for its answer."""
        self.dealer.send_multipart(encode(Acknowledged(number)))
        await self.answers(self.answered + 1)

    async def answers(self, count: int) -> None:
        async with asyncio.timeout(20.0):
            while self.answered < count:
                try:
                    self.dealer.recv_multipart(zmq.NOBLOCK)
                except zmq.Again:
                    await asyncio.sleep(0)
                else:
                    self.answered += 1

    def close(self) -> None:
        self.channel.close()
        self.channel.close()
        self.dealer.close()
        self.context.term()


def run(scenario: Any) -> None:
    async def alone() -> None:
        echo = Echo()
        try:
            await scenario(echo)
        finally:
            echo.close()

    asyncio.run(alone())


def test_a_flood_is_read_in_order_and_a_single_message_after_it() -> None:
    async def scenario(echo: Echo) -> None:
        for number in range(MANY):
            echo.dealer.send_multipart(encode(Acknowledged(number)))
            if number % 100 == 0:
                await asyncio.sleep(0)
        await echo.answers(MANY)
        assert echo.heard == list(range(MANY))
        await echo.ask(MANY)
        assert not echo.channel.behind

    run(scenario)


@pytest.fixture
def _every_drain_is_a_rush(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("seamarkd.runtime.channel.RUSH_GAP", 60.0)


@pytest.mark.usefixtures("_every_drain_is_a_rush")
def test_catch_up_reads_waiting_messages_during_batched_reading() -> None:
    async def scenario(echo: Echo) -> None:
        count = 0
        while echo.channel._gathering is None:
            await echo.ask(count)
            count += 1
        echo.dealer.send_multipart(encode(Acknowledged(count)))
        deadline = time.monotonic() + 20.0
        while count not in echo.heard and time.monotonic() < deadline:
            echo.channel.catch_up()  # the loop gets no turn
        assert echo.heard == list(range(count + 1))
        await echo.answers(count + 1)
        async with asyncio.timeout(5.0):
            while echo.channel._gathering is not None:
                await asyncio.sleep(0)
        await echo.ask(count + 1)

    run(scenario)


@pytest.mark.usefixtures("_every_drain_is_a_rush")
def test_a_high_message_rate_switches_to_batched_reading_and_back() -> None:
    async def scenario(echo: Echo) -> None:
        count = 0
        async with asyncio.timeout(20.0):
            while echo.channel._gathering is None:
                await echo.ask(count)
                count += 1
        for number in range(count, count + 1_000):
            echo.dealer.send_multipart(encode(Acknowledged(number)))
        await echo.answers(count + 1_000)
        assert count > RUSH_DRAINS
        assert echo.heard == list(range(count + 1_000))
        async with asyncio.timeout(5.0):
            while echo.channel._gathering is not None:
                await asyncio.sleep(0)
        for number in range(10):
            await echo.ask(number)

    run(scenario)


@pytest.mark.usefixtures("_every_drain_is_a_rush")
def test_closing_during_batched_reading_cancels_the_pending_read() -> None:
    async def scenario(echo: Echo) -> None:
        async with asyncio.timeout(20.0):
            while echo.channel._gathering is None:
                await echo.ask(0)
        pending = echo.channel._gathering
        echo.channel.close()
        assert pending.cancelled()
        assert echo.channel.socket.closed

    run(scenario)


@pytest.mark.parametrize(
    ("message", "jobs"), [(StopJob(1, "job", ""), ["job"]), (Acknowledged(1), [""]), (IncidentsRequest(1, "job"), [])]
)
def test_an_error_of_a_handler_is_reported_for_its_job_unless_it_answers_a_question(
    message: Message, jobs: list[str]
) -> None:
    async def scenario(echo: Echo) -> None:
        answer = echo.channel._handler
        reported: list[str] = []

        def fails_once(route: bytes, message: Message) -> None:
            echo.channel._handler = answer
            raise ValueError("asked to fail")

        echo.channel._handler = fails_once
        report_unexpected("the daemon", lambda job, why: reported.append(job))
        echo.dealer.send_multipart(encode(message))
        await echo.ask(1)
        assert reported == jobs

    run(scenario)


def test_an_exception_in_a_handler_loses_only_that_message() -> None:
    async def scenario(echo: Echo) -> None:
        answer = echo.channel._handler
        assert answer is not None

        def fails_once(route: bytes, message: Message) -> None:
            echo.channel._handler = answer
            raise ValueError("asked to fail")

        echo.channel._handler = fails_once
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
        echo.dealer.send_multipart(encode(Acknowledged(0)))
        async with asyncio.timeout(5.0):
            while echo.channel._handler is fails_once:
                await asyncio.sleep(0)
        await echo.ask(1)
        assert echo.heard == [1]

    run(scenario)


@pytest.mark.parametrize("frames", [[b"x"], [b"SM\x01\x04", b"\xc1"]])
def test_an_undecodable_message_is_counted_and_the_next_one_is_read(frames: list[bytes]) -> None:
    async def scenario(echo: Echo) -> None:
        echo.dealer.send_multipart(frames)
        await echo.ask(1)
        assert sum(echo.channel.dropped.values()) == 1

    run(scenario)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be another user")
@pytest.mark.parametrize(("user", "heard"), [(0, [1]), (61_001, [])])
def test_messages_from_a_socket_that_another_user_has_bound_are_dropped(
    user: int, heard: list[int], tmp_path: Path
) -> None:
    """The directory was removed, and another user has made one of the same name."""
    address = f"ipc://{tmp_path}/suite/coordinator"
    taken: list[int] = []

    async def listen() -> int:
        context: zmq.Context[Any] = zmq.Context()
        dealer = make_socket(context, zmq.DEALER)
        dealer.connect(address)
        channel = Channel(dealer, lambda _, message: taken.append(getattr(message, "request", 0)), server=address)
        impostor = os.fork()
        if impostor == 0:
            _greet_as(user, tmp_path / "suite")
        channel.send(Acknowledged(7))
        async with asyncio.timeout(20.0):
            while not taken and not channel.dropped:
                await asyncio.sleep(0.01)
        os.kill(impostor, signal.SIGKILL)
        os.waitpid(impostor, 0)
        strangers = channel.dropped["other_user"]
        channel.close()
        context.term()
        return strangers

    assert asyncio.run(listen()) == (0 if heard else 1)
    assert taken == heard


def _greet_as(user: int, directory: Path) -> None:
    """Answers the first message to ``coordinator`` in this directory, as this user; for a process of its own."""
    directory.mkdir()
    os.chown(directory, user, user)
    os.chdir(directory)
    os.setuid(user)
    router = make_socket(zmq.Context(), zmq.ROUTER)
    router.bind("ipc://coordinator")
    route, *_ = router.recv_multipart()
    router.send_multipart([route, *encode(Acknowledged(1))])
    signal.pause()


def test_an_answer_that_cannot_be_encoded_is_replaced_by_a_refusal_with_the_reason() -> None:
    async def scenario(echo: Echo) -> None:
        def answer(route: bytes, message: Message) -> None:
            assert echo.channel.send(JobSignalled(7, "job", "id", 0, 0, node="n" * 201), route)
            assert not echo.channel.send(Refused(7, "TIMEOUT", "", job="j" * 201), route)

        echo.channel._handler = answer
        echo.dealer.send_multipart(encode(Beat("n", "i", 1)))
        async with asyncio.timeout(5.0):
            while not echo.dealer.poll(0):
                await asyncio.sleep(0)
        refused = decode(echo.dealer.recv_multipart())
        assert isinstance(refused, Refused)
        assert refused.request == 7
        assert "node may have 200 characters at most" in refused.reason
        assert echo.channel.dropped["unsendable"] == 2

    run(scenario)
