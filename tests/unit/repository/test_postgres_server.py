"""The server that other tests use: what was committed is there after SIGKILL, at the same address."""

from __future__ import annotations

import psycopg
import pytest

from support.postgres_server import postgres_server


def test_a_killed_server_starts_again_with_its_data() -> None:
    with postgres_server() as server:
        for url in (server.url, server.socket_url):
            with psycopg.connect(url) as connection:
                connection.execute("CREATE TABLE IF NOT EXISTS kept AS SELECT 1 AS number")
        server.kill()
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect(server.url)
        server.start()
        with psycopg.connect(server.url) as connection:
            assert connection.execute("SELECT number FROM kept").fetchall() == [(1,)]
