"""A command reads the PostgreSQL database while a coordinator has it, and says what is wrong without one."""

from __future__ import annotations

from contextlib import closing

import pytest

from seamarkd.coordinator.model.effects import Persist
from seamarkd.errors import DatabaseFileError
from support.coordinator_stores import lead
from support.stored_records import incident, record


def test_a_command_reads_the_database_while_a_coordinator_uses_it(postgres_url: str) -> None:
    from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
    from seamarkd.coordinator.storage.postgres.reader import open_postgres

    with pytest.raises(DatabaseFileError, match="no coordinator has used it"), open_postgres(postgres_url) as reader:
        reader.job("job")
    lead(postgres_url, 1)
    with closing(PostgresDatabase(postgres_url, 1)) as store:
        store.commit([Persist(record(), (incident(1),))])
        with open_postgres(postgres_url) as reader:
            assert reader.job("job") == store.job("job") == record()
            assert reader.incidents("job") == [incident(1)]
            assert reader.job("other") is None
            assert (reader.datasets("job"), reader.nodes(), reader.accounts("", "~", 1)) == ([], {}, [])
