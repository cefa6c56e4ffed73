"""The server of the web page: who gets in, how long a connection may wait, and what an open page hears."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import zmq
from msgspec.structs import replace

from seamark._protocol.messages import (
    Cause,
    CoordinatorStatus,
    Failure,
    FailureEvent,
    Incident,
    Incidents,
    JobStatus,
    Member,
    Message,
    Stamps,
)
from seamarkd.config.loading import load
from seamarkd.remote.errors import UnreachableError
from seamarkd.web import live, server
from seamarkd.web.application import application
from seamarkd.web.job_view import job_view
from seamarkd.web.live import Streams
from seamarkd.web.server import WebServer, listen
from seamarkd.web.suite_view import SuiteView

HEAD = b"GET /none HTTP/1.1\r\nHost: localhost\r\n"


@asynccontextmanager
async def serving(home: Path, *, token_for_all: bool = False) -> AsyncIterator[int]:
    """The port of a page whose suite does not run."""
    with zmq.Context() as context:
        suite = SuiteView(context, load(None, {"XDG_RUNTIME_DIR": str(home)}, {}))
        listener = listen("127.0.0.1", 0)
        served = WebServer(listener, application(suite, "a token", [], token_for_all=token_for_all), suite)
        try:
            yield listener.getsockname()[1]
        finally:
            await served.close()


async def answer(port: int, *parts: bytes) -> bytes:
    """What comes until the server ends the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        for part in parts:
            writer.write(part)
            await writer.drain()
        return await asyncio.wait_for(reader.read(), 20.0)
    finally:
        writer.close()


def test_the_user_of_the_suite_needs_the_token_if_all_do(tmp_path: Path) -> None:
    async def run(token_for_all: bool, head: bytes = HEAD) -> bytes:
        async with serving(tmp_path, token_for_all=token_for_all) as port:
            return (await answer(port, head + b"Connection: close\r\n\r\n")).splitlines()[0]

    assert b" 404 " in asyncio.run(run(False))
    assert b" 303 " in asyncio.run(run(True))
    proxied = HEAD.replace(b"localhost", b"seamark.example")
    assert b" 421 " in asyncio.run(run(False, proxied))
    assert b" 303 " in asyncio.run(run(True, proxied)), "a proxy may pass on the name that its visitors use"


@pytest.mark.parametrize(
    "parts",
    [
        [],
        [HEAD],
        [HEAD + b"\r\n" + HEAD],
        [b"POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\ntok"],
    ],
)
def test_a_connection_without_a_complete_request_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, parts: list[bytes]
) -> None:
    monkeypatch.setattr(server, "IDLE", 0.2)

    async def run() -> None:
        async with serving(tmp_path) as port:
            await answer(port, *parts)

    asyncio.run(run())
    assert caplog.records == []


def test_the_cause_of_a_fault_is_requested_only_when_a_page_shows_it(tmp_path: Path) -> None:
    failure = Failure("lost", "j/0", "i", 0, "n", 0, Cause("signal"), 1.0, 1.0, 1.0, "canary")

    async def run() -> None:
        with zmq.Context() as context:
            suite = SuiteView(context, load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}))
            suite._on_event(b"", FailureEvent("j", "ranks", 1, 1, failure))
            assert suite._tasks == {}
            assert len(suite.latest_faults()) == 1
            assert suite._tasks.keys() == {("explain", "j")}
            await asyncio.sleep(0)
            assert suite.faults.to_explain() == [], "it is asked for already"
            suite.close()

    asyncio.run(run())


def test_the_first_look_at_an_old_fault_shows_its_cause(tmp_path: Path) -> None:
    failure = Failure("lost", "j/0", "i", 0, "n", 0, Cause("signal", text="killed"), 1.0, 1.0, 1.0, "canary")
    known = replace(failure, cause=Cause("signal", 9, "killed by SIGKILL"))
    incident = Incident(1, "ranks", 0, [known], [], -1, -1.0, [], {}, {}, [])

    class Coordinator:
        async def ask(self, make: Callable[[int], Message], answer: type[Message], timeout: float) -> Message:
            return Incidents(1, "j", [incident], [-1.0])

    async def run() -> list[str]:
        with zmq.Context() as context:
            suite = SuiteView(context, load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}))
            link, suite._coordinator = suite._coordinator, Coordinator()  # type: ignore[assignment]
            suite._on_event(b"", FailureEvent("j", "ranks", 1, 1, failure))
            shown = [fault.failure.cause.text for fault in await suite.explained_faults()]
            suite._coordinator = link
            suite.close()
            return shown

    assert asyncio.run(run()) == ["killed by SIGKILL"]


def test_the_restarts_of_a_job_on_several_hosts_have_one_clock(tmp_path: Path) -> None:
    """Host b has run for a day longer than host a, where the lighthouse is."""
    ahead = 86_400.0
    members = [Member(f"j/{rank}", f"i{rank}", rank, "ab"[rank], 0) for rank in range(2)]
    stamps = {
        member.member: Stamps(5.1 + late, 5.2 + late, 5.3 + late, 5.4 + late, 5.5 + late, 5.6 + late, 6.0 + late)
        for member, late in zip(members, (0.0, ahead), strict=True)
    }
    lost = Failure("lost", "j/1", "i", 1, "b", 0, Cause("signal"), 5.0 + ahead, 5.0 + ahead, 5.0, "canary")
    incident = Incident(1, "ranks", 0, [lost], [], 1, 5.5, members, stamps, {}, [])

    job = JobStatus(1, "j", "RUNNING", 0, 1, 2, 2, 1, 0, 9, {}, "runs", "", "", [], 1, 60.0)

    class Coordinator:
        async def ask(self, make: Callable[[int], Message], answer: type[Message], timeout: float) -> Message:
            assert answer is Incidents, "a request for a running job would subscribe to each of its changes"
            return Incidents(1, "j", [incident], [1_800_000_000.0])

        async def status(self, answer: type[Message], timeout: float) -> Message:
            return CoordinatorStatus(1, 1, "seamark", 1, 60.0, "", [], [job], {})

    async def run() -> None:
        with zmq.Context() as context:
            suite = SuiteView(context, load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}))
            link, suite._coordinator = suite._coordinator, Coordinator()  # type: ignore[assignment]
            details = await suite.job("j")
            (shown,) = job_view(details.status, details.incidents, [], suite.unix_time, dates=details.dates).incidents
            assert (shown.duration, shown.at) == ("1.0 s", 1_800_000_000.0)
            suite._coordinator = link
            suite.close()

    asyncio.run(run())


def test_browsers_with_the_same_page_share_a_drawing_until_an_event_arrives(tmp_path: Path) -> None:
    made: list[str] = []

    async def run() -> None:
        with zmq.Context() as context:
            suite = SuiteView(context, load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}))
            streams = Streams(suite)

            async def draw(page: str) -> dict[str, str]:
                made.append(page)
                await asyncio.sleep(0)
                return {"jobs": page}

            async def ask(page: str) -> None:
                found = await asyncio.gather(*(streams.drawn(page, partial(draw, page)) for _ in range(64)))
                assert found == [{"jobs": page}] * 64

            await ask("/?")
            await ask("/nodes?")
            assert made == ["/?", "/nodes?"]
            suite._announce_change()
            await ask("/?")
            assert made == ["/?", "/nodes?", "/?"]
            suite.close()

    asyncio.run(run())


def test_an_open_page_is_told_when_it_is_stale_and_when_it_is_live_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "INTERVAL", 0.01)
    monkeypatch.setattr(live, "KEEP_ALIVE", 2)

    async def good() -> dict[str, str]:
        return {"jobs": "<section>"}

    async def bad() -> dict[str, str]:
        raise UnreachableError("no answer")

    async def run() -> list[str]:
        draws: list[Callable[[], Awaitable[dict[str, str]]]] = [good, bad, bad, good, good, good, bad]
        with zmq.Context() as context:
            suite = SuiteView(context, load(None, {"XDG_RUNTIME_DIR": str(tmp_path)}, {}))

            async def draw() -> dict[str, str]:
                if len(draws) == 1:
                    suite.close()
                return await draws.pop(0)()

            return [event async for event in Streams(suite)._changes(draw)]

    problem = f"event: problem\ndata: {json.dumps('no answer')}\n\n"
    shown = f"data: {json.dumps({'jobs': '<section>'})}\n\n"
    assert asyncio.run(run()) == [shown, problem, "data: {}\n\n", ": nothing has changed\n\n", problem]
