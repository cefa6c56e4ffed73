"""Daemons, monitors and managers wait for a host name that is not known yet, and name it if it stays unknown."""

from __future__ import annotations

import asyncio
import signal

import pytest

from seamark._monitor.launch import LaunchedRank, MonitorError
from seamark._protocol import interfaces
from seamark._replicas.group_store import own_address_towards
from seamarkd.config.settings import SettingsError
from seamarkd.runtime import own_names

UNKNOWN = "n" * 64
"""Too long for a name server, so none is asked."""


@pytest.fixture
def looked_up(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names that the daemon has tried to resolve, once for each attempt."""
    names: list[str] = []

    def look_up(host: str) -> list[str]:
        names.append(host)
        return interfaces.look_up(host)

    monkeypatch.setattr(own_names, "look_up", look_up)
    return names


def wait(addresses: list[str], *, told_to_end: bool = False) -> None:
    async def run() -> None:
        ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        if told_to_end:
            ended.set_result(signal.SIGTERM)
        await own_names.wait_for_names(addresses, ended)

    asyncio.run(run())


def test_addresses_that_need_no_lookup_or_resolve_at_once_are_not_waited_for(looked_up: list[str]) -> None:
    wait(["ipc:///run/lighthouse", "tcp://*:1", "tcp://[::]:1", "tcp://10.77.0.11:1", "tcp://localhost:1"])
    assert looked_up == ["localhost"]


def test_a_signal_ends_the_wait_for_an_unknown_name(looked_up: list[str]) -> None:
    wait([f"tcp://{UNKNOWN}:1"], told_to_end=True)
    assert looked_up == [UNKNOWN], "the name is not tried again"


def test_a_name_that_stays_unknown_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (interfaces, own_names):
        monkeypatch.setattr(module, "NAME_TIMEOUT", 0.0)
    with pytest.raises(SettingsError, match=f"{UNKNOWN}: this host can't resolve the name: use its IP address"):
        wait([f"tcp://{UNKNOWN}:1"])
    with pytest.raises(OSError, match=f"can't resolve the name of the lighthouse's host, {UNKNOWN}"):
        own_address_towards(f"tcp://{UNKNOWN}:1")
    place = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": UNKNOWN, "MASTER_PORT": "29500"}
    with pytest.raises(MonitorError, match=f"{UNKNOWN} can't be looked up"):
        LaunchedRank.read(place)
