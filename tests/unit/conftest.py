"""What several unit tests use."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from seamark._shards import failure_reports
from seamark._shards.leases import open_shards
from support.shard_socket import INCARNATION, ShardServer


@pytest.fixture
def shard_server(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[ShardServer]:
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
    monkeypatch.setattr(failure_reports, "watch_exceptions", lambda: None)
    made = ShardServer(address)
    yield made
    made.mute = False
    for shards in open_shards():
        shards.abandon()
    made.close()
