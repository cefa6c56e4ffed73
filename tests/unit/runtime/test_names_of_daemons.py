"""Daemons, monitors and managers wait for a host name that is not known yet, and name it if it stays unknown."""

from __future__ import annotations

import asyncio
import signal

import pytest

from seamark import interfaces
from seamark.monitor.launch import MonitorError, Place
from seamark.replicas.group_store import own_address_towards
from seamarkd.config.settings import SettingsError
from seamarkd.runtime import own_names

UNKNOWN = "n" * 64
"""Too long for a name server, so none is asked."""


def wait(addresses: list[str], *, told_to_end: bool = False) -> None:
    async def run() -> None:
        ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        if told_to_end:
            ended.set_result(signal.SIGTERM)
        await own_names.wait_for_names(addresses, ended)

    asyncio.run(run())


def test_a_known_name_or_none_is_not_waited_for() -> None:
    wait(["ipc:///run/lighthouse", "tcp://*:1", "tcp://[::]:1", "tcp://10.77.0.11:1", "tcp://localhost:1"])


def test_a_signal_ends_the_wait() -> None:
    wait([f"tcp://{UNKNOWN}:1"], told_to_end=True)


def test_a_name_that_stays_unknown_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (interfaces, own_names):
        monkeypatch.setattr(module, "NAME_TIMEOUT", 0.0)
    with pytest.raises(SettingsError, match=f"{UNKNOWN}: this host can't resolve the name: use its IP address"):
        wait([f"tcp://{UNKNOWN}:1"])
    with pytest.raises(OSError, match=f"can't resolve the name of the lighthouse's host, {UNKNOWN}"):
        own_address_towards(f"tcp://{UNKNOWN}:1")
    place = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": UNKNOWN, "MASTER_PORT": "29500"}
    with pytest.raises(MonitorError, match=f"{UNKNOWN} can't be looked up"):
        Place.read(place)
