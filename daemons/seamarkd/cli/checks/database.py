"""The check of ``seamark doctor`` for the PostgreSQL database of the cluster."""

from __future__ import annotations

import importlib.util

from seamarkd.cli.checks.check import Check
from seamarkd.config.settings import Settings
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.leadership import HEADS
from seamarkd.runtime.postgres import Connection, connect, cure, why_not

EXISTS = "SELECT to_regclass('leaders') IS NOT NULL AND to_regclass('heads') IS NOT NULL"
MISSING_RIGHTS = """
SELECT 'CREATE ON SCHEMA ' || quote_ident(current_schema()) WHERE NOT has_schema_privilege(current_schema(), 'CREATE')
UNION ALL
SELECT 'USAGE ON LANGUAGE plpgsql'
WHERE to_regproc('seamark_require') IS NULL AND NOT has_language_privilege('plpgsql', 'USAGE')
UNION ALL
SELECT format('EXECUTE ON FUNCTION %%I.seamark_require', current_schema())
WHERE NOT has_function_privilege(to_regproc('seamark_require'), 'EXECUTE')
UNION ALL
SELECT format('%%s ON %%I.%%I', string_agg(action, ', '), current_schema(), name)
FROM unnest(%s::text[]) AS name, unnest('{SELECT, INSERT, UPDATE, DELETE}'::text[]) AS action
WHERE NOT has_table_privilege(to_regclass(name), action)
    AND NOT (action = 'DELETE' AND name IN ('leaders', 'heads', 'seamark'))
GROUP BY name"""
"""SQL query for the privileges that the daemons need and the database user lacks, in GRANT syntax.

Objects that do not exist yet are skipped, because the user will create and own them.
"""


def database(settings: Settings) -> list[Check]:
    """Checks that the daemons can use PostgreSQL, and reports which heads lead according to the database's clock.

    Returns no checks if ``coordinator.database`` is not set.
    """
    url = settings.coordinator.database
    if not url:
        return []
    if importlib.util.find_spec("psycopg") is None:
        return [Check("problem", "coordinator.database: psycopg is missing", "pip install 'psycopg[binary]'")]
    import psycopg

    try:
        with connect(url, "seamark doctor") as connection:
            return [_examine(connection)]
    except psycopg.Error as error:
        advice = f"{cure(error) or 'correct coordinator.database'}; without the database no failure is recovered"
        return [Check("problem", f"coordinator.database: {why_not(error, url)}", advice)]
    except DatabaseFileError as error:
        problem, _, advice = str(error).partition(": ")
        return [Check("problem", problem, advice)]


def _examine(connection: Connection) -> Check:
    from seamarkd.coordinator.storage.postgres.schema import OURS, own_tables

    ((user, read_only),) = connection.execute(
        "SELECT quote_ident(current_user), current_setting('transaction_read_only')"
    )
    if read_only == "on":
        return Check("problem", "coordinator.database: is read-only", "name the primary server")
    if missing := [right for (right,) in connection.execute(MISSING_RIGHTS, ([*OURS, "leaders", "heads"],))]:
        grants = " ".join(f"GRANT {right} TO {user};" for right in missing)
        problem = f"coordinator.database: the user {user} lacks rights that the daemons need"
        return Check("problem", problem, f"as the owner or a superuser, run: {grants}")
    own_tables(lambda text, parameters: connection.execute(text, parameters).fetchall(), "coordinator.database")
    rows = connection.execute(HEADS).fetchall() if connection.execute(EXISTS).fetchone() == (True,) else []
    leading = [f"{role} at {holder}" for role, holder, _, leads in rows if leads]
    state = f"leading: {', '.join(leading)}" if leading else "no head leads"
    return Check("ok", f"coordinator.database: answers{' through a pooler' if connection.pooled else ''}; {state}")
