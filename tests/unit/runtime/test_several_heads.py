"""Several addresses in the settings, in clients and in agents: which belongs to this host, and which one leads."""

from __future__ import annotations

import asyncio
import re
import socket
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import zmq
from msgspec.structs import replace

from seamark._protocol.interfaces import each_address
from seamark._protocol.keys import Key
from seamark._protocol.messages import (
    CoordinatorStatus,
    FollowJob,
    HeadStatus,
    JobStatus,
    ListLogs,
    LogList,
    Message,
    StatusRequest,
)
from seamark._protocol.sockets import bind, make_socket, new_pair
from seamark._replicas.group_store import lighthouse_address
from seamarkd.config.addresses import check_database, own_part
from seamarkd.config.loading import load
from seamarkd.config.settings import SettingsError
from seamarkd.remote.client import ask_one
from seamarkd.runtime.channel import Channel
from seamarkd.runtime.leading_head import LeadingHead
from seamarkd.views.status import Report, _heads
from seamarkd.web import daemon_link
from seamarkd.web.daemon_link import DaemonLink
from support.suite import free_ports

TWO = "tcp://127.0.0.2:{0},tcp://127.0.0.3:{0}"
HEADS = {
    "SEAMARK_LIGHTHOUSE_ADDRESS": TWO.format(1),
    "SEAMARK_LIGHTHOUSE_EVENTS": TWO.format(2),
    "SEAMARK_COORDINATOR_ADDRESS": TWO.format(3),
}


@pytest.mark.parametrize(
    "written",
    [
        '["tcp://127.0.0.2:{0}", "tcp://127.0.0.3:{0}"]',
        '"tcp://127.0.0.2:{0}, tcp://127.0.0.3:{0}"',
    ],
)
def test_the_addresses_are_a_list_or_a_text_with_commas(written: str, tmp_path: Path) -> None:
    path = tmp_path / "seamark.toml"
    keys = zip((1, 2, 3), ("lighthouse.address", "lighthouse.events", "coordinator.address"), strict=True)
    path.write_text("".join(f"{key} = {written.format(port)}\n" for port, key in keys))
    found = load(path, {}, {})
    assert (found.lighthouse.address, found.lighthouse.events) == (TWO.format(1), TWO.format(2))
    assert found.coordinator.address == load(None, HEADS, {}).coordinator.address == TWO.format(3)


@pytest.mark.parametrize(
    ("events", "problem"),
    [
        ("tcp://127.0.0.2:2", "has other hosts than"),
        ("tcp://127.0.0.3:2,tcp://127.0.0.2:2", "write the same heads in the same order"),
        ("tcp://127.0.0.2:2,127.0.0.3:2", "write tcp://127.0.0.3:2"),
        ("tcp://127.0.0.2:2,tcp://127.0.0.2:2", "each head needs its own"),
        ("tcp://127.0.0.2:2,tcp://*:2", "instead of a wildcard"),
        ("tcp://127.0.0.2:2,tcp://127.0.0.3:3", "is the same address as"),
    ],
)
def test_wrong_addresses_of_heads_are_refused(events: str, problem: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(problem)):
        load(None, HEADS | {"SEAMARK_LIGHTHOUSE_EVENTS": events, "SEAMARK_SECURITY_INSECURE": "1"}, {})


def test_several_heads_need_a_database() -> None:
    with pytest.raises(SettingsError, match=r"set coordinator\.database"):
        check_database(load(None, HEADS, {}))
    check_database(load(None, HEADS | {"SEAMARK_COORDINATOR_DATABASE": "postgresql://db/x"}, {}))


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("mysql://db/x", "must be like"),
        ("postgresql://u:a%de@db/x", "write %25"),
        ("postgresql://u:a%@db/x", "write %25"),
    ],
)
def test_a_wrong_address_of_the_database_is_refused_and_not_quoted(url: str, problem: str) -> None:
    with pytest.raises(SettingsError, match=problem) as caught:
        load(None, {"SEAMARK_COORDINATOR_DATABASE": url}, {})
    assert url not in str(caught.value)


def test_a_head_listens_at_the_address_of_its_host() -> None:
    assert own_part(TWO.format(1), "127.0.0.3") == "tcp://127.0.0.3:1"
    assert own_part("tcp://203.0.113.1:1,tcp://localhost:1", "elsewhere") == "tcp://localhost:1"
    assert own_part("tcp://203.0.113.1:1", "elsewhere") == "tcp://203.0.113.1:1", "one address is not questioned"
    for address in (TWO.format(1), "tcp://203.0.113.1:1,tcp://203.0.113.2:1"):
        with pytest.raises(ValueError, match=r"set agent\.host"):
            own_part(address, "127.0.0.1")


def test_the_path_of_a_unix_socket_may_have_a_comma() -> None:
    assert each_address("ipc:///a,b/x") == ["ipc:///a,b/x"]
    assert each_address("tcp://a:1, tcp://b:1") == ["tcp://a:1", "tcp://b:1"]


def test_a_manager_takes_several_lighthouses() -> None:
    assert lighthouse_address("http://a:1/, b:1,tcp://c:1") == "tcp://a:1,tcp://b:1,tcp://c:1"


def test_the_web_page_hears_a_new_leader_whose_answers_have_no_epoch() -> None:
    def head(context: zmq.Context[Any], address: str, answer: Message) -> Channel:
        socket = make_socket(context, zmq.ROUTER)
        socket.bind(address)

        def reply(route: bytes, request: Message) -> None:
            channel.send(replace(answer, request=getattr(request, "request", 0)), route)

        channel = Channel(socket, reply)
        return channel

    async def fail_over(context: zmq.Context[Any]) -> None:
        places = TWO.format(*free_ports(1))
        link = DaemonLink(context, places, None)
        first, second = each_address(places)
        old = head(context, first, CoordinatorStatus(0, 1, "seamark", 1, 1.0, "", [], [], {}))
        assert (await link.ask(StatusRequest, CoordinatorStatus, 20.0)).epoch == 1
        old.close()
        job = JobStatus(0, "train", "RUNNING", 0, 0, 1, 1, 0, 0, 0, {}, "runs", "", "", [], 0, 1.0)
        new = head(context, second, job)
        assert (await link.ask(partial(FollowJob, job="train"), JobStatus, 20.0)).job == "train"
        new.close()
        link.close()

    with zmq.Context() as context:
        asyncio.run(fail_over(context))


def test_a_command_says_that_no_head_leads() -> None:
    address = TWO.format(*free_ports(1))
    key = Key("operator", "operator", *new_pair(), new_pair()[0])
    answer = ask_one(address, CoordinatorStatus, 0.1, key)
    assert f"no answer at {address} within 0.1 s (no head leads: seamark doctor on a head" in str(answer)


def test_an_agent_hears_only_the_head_with_the_highest_epoch() -> None:
    leader = LeadingHead()
    assert leader.accepts("a", None), "a refusal before the first answer"
    assert leader.accepts("a", 1)
    assert leader.accepts("a", None)
    assert not leader.accepts("b", None), "its first message as a leader has an epoch"
    assert leader.accepts("b", 2)
    assert not leader.accepts("a", None)
    assert not leader.accepts("a", 1)
    assert leader.accepts("b", None)
    assert leader.accepts("a", 3)
    assert leader.accepts("its other address", 3), "the name of a head may have several addresses"
    assert leader.accepts("its other address", None)


def test_the_web_page_hears_a_head_that_has_taken_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """Although it asks for something that is answered without an epoch."""
    monkeypatch.setattr(daemon_link, "REPEAT_INTERVAL", 0.1)

    def head(context: zmq.Context[Any], address: str, epoch: int) -> Channel:
        def answer(route: bytes, message: Message) -> None:
            if isinstance(message, StatusRequest):
                status = CoordinatorStatus(message.request, epoch, "seamark", 1, 1.0, "", [], [], {})
                listening.send(status, route)
            elif isinstance(message, ListLogs):
                listening.send(LogList(message.request, message.job, []), route)

        router = make_socket(context, zmq.ROUTER)
        bind(router, address)
        listening = Channel(router, answer)
        return listening

    async def run() -> None:
        with socket.create_server(("127.0.0.2", 0)) as free:
            port = free.getsockname()[1]
        with zmq.Context() as context:
            link = DaemonLink(context, TWO.format(port), None)
            logs = partial(ListLogs, job="j")
            for number, address in enumerate(each_address(TWO.format(port)), 1):
                leader = head(context, address, number)
                assert (await link.ask(logs, LogList, 20.0)).job == "j"
                assert (await link.ask(StatusRequest, CoordinatorStatus, 20.0)).epoch == number
                leader.close()
            link.close()

    asyncio.run(run())


@pytest.mark.parametrize(("seen", "waits", "problems"), [(0.5, True, 0), (5.0, False, 0), (60.0, False, 1)])
def test_a_standby_that_is_long_missing_is_a_problem(seen: float, waits: bool, problems: int) -> None:
    report = Report()
    _heads(report, [HeadStatus("lighthouse", "tcp://a:1", 0.1, True), HeadStatus("lighthouse", "b", seen, waits=waits)])
    assert len(report.problems) == problems
    assert report.remarks == ["lighthouse: tcp://a:1 leads"]
    assert (report.daemons[0].state == "standby") is waits
