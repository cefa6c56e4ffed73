"""What several unit tests use."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from seamark import sharding
from seamark.sharded.leases import open_shards
from support.shard_socket import INCARNATION, Door


@pytest.fixture
def door(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Door]:
    address = f"ipc://{tmp_path_factory.mktemp('d')}/agent"
    environ = {
        "SEAMARK_ADDRESS": address,
        "SEAMARK_JOB": "job",
        "SEAMARK_MEMBER": "job/0",
        "SEAMARK_INCARNATION": INCARNATION,
        "SEAMARK_GENERATION": "1",
        "RANK": "0",
        "WORLD_SIZE": "1",
    }
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sharding, "watch_exceptions", lambda: None)
    made = Door(address)
    yield made
    made.mute = False
    for one in open_shards():
        one.abandon()
    made.close()
