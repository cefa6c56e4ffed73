"""The check of ``seamark doctor`` for the PostgreSQL database of the suite."""

from __future__ import annotations

import importlib.util

from seamarkd.cli.checks.check import Check
from seamarkd.config.settings import Settings
from seamarkd.runtime.leadership import HEADS
from seamarkd.runtime.postgres import connect, why_not

EXISTS = "SELECT to_regclass('leaders') IS NOT NULL AND to_regclass('heads') IS NOT NULL"


def database(settings: Settings) -> list[Check]:
    """Whether the database answers, and which heads lead by its clock; nothing if this host has none configured."""
    url = settings.coordinator.database
    if not url:
        return []
    if importlib.util.find_spec("psycopg") is None:
        return [Check("problem", "coordinator.database: psycopg is missing", "pip install 'seamark[postgresql]'")]
    import psycopg

    try:
        with connect(url, "seamark doctor") as connection:
            known = connection.execute(EXISTS).fetchone() == (True,)
            rows = connection.execute(HEADS).fetchall() if known else []
    except psycopg.Error as error:
        advice = "start the server, or correct coordinator.database; without it no fault is recovered"
        return [Check("problem", f"coordinator.database: {why_not(error, url)}", advice)]
    leading = [f"{role} at {holder}" for role, holder, _, leads in rows if leads]
    state = f"leading: {', '.join(leading)}" if leading else "no head leads"
    return [Check("ok", f"coordinator.database: answers; {state}")]
