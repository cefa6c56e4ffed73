"""Both stores of the coordinator, so that tests run with each: ``def test(open_store: OpenStore)``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from itertools import count
from pathlib import Path

import pytest

from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.coordinator.storage.store import Store
from seamarkd.runtime.leadership import TABLES

type OpenStore = Callable[[], AbstractContextManager[Store]]
"""Opens the store of this test, as the next coordinator does."""
LEAD = f"""{TABLES};
INSERT INTO leaders VALUES ('coordinator', 'test', %s, clock_timestamp() + interval '1 hour')
ON CONFLICT (role) DO UPDATE SET epoch = excluded.epoch"""


def lead(url: str, epoch: int) -> None:
    """Makes this the epoch of the leading coordinator."""
    import psycopg

    with psycopg.connect(url, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection:
        connection.execute(LEAD, (epoch,))


@pytest.fixture(params=["sqlite", "postgresql"])
def open_store(request: pytest.FixtureRequest, tmp_path: Path) -> OpenStore:
    if request.param == "sqlite":
        return lambda: closing(Database(tmp_path / "m.db"))
    url = request.getfixturevalue("postgres_url")
    epochs = count(1)

    def open_next() -> AbstractContextManager[Store]:
        from seamarkd.coordinator.storage.postgres.database import PostgresDatabase

        epoch = next(epochs)
        lead(url, epoch)
        return closing(PostgresDatabase(url, epoch))

    return open_next
