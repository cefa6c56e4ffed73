"""Which addresses of daemons other hosts can reach."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.loading import load
from seamarkd.remote.addresses import exposed


def test_an_address_with_keys_is_not_exposed(tmp_path: Path) -> None:
    flags = {"security.insecure": True, "coordinator.address": "tcp://10.0.0.1:5"}
    assert exposed(load(None, {}, flags)) == ["tcp://10.0.0.1:5"]
    assert exposed(load(None, {}, flags | {"security.keys": str(tmp_path)})) == []


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("tcp://127.0.0.1:1", True),
        ("tcp://127.9.9.9:1", True),
        ("tcp://[::1]:1", True),
        ("tcp://localhost:1", True),
        ("ipc:///run/x", True),
        ("tcp://*:1", False),
        ("tcp://0.0.0.0:1", False),
        ("tcp://10.0.0.1:1", False),
        ("tcp://head:1", False),
    ],
)
def test_only_loopback_and_unix_sockets_count_as_local(address: str, expected: bool) -> None:
    assert on_loopback(address) is expected


def test_a_wildcard_is_reached_on_this_host() -> None:
    assert connectable("tcp://*:29710") == connectable("tcp://0.0.0.0:29710") == "tcp://127.0.0.1:29710"
    assert connectable("tcp://head:29710") == "tcp://head:29710"
