"""The time for which a job outside the restart wrapper waits for a silent host."""

from __future__ import annotations

from collections.abc import Mapping

from seamark._base.job_settings import HOST_TIMEOUT

WITH_SNAPSHOTS = 30.0
"""The default host timeout in seconds, if a restart repeats little work."""
WITHOUT_SNAPSHOTS = 600.0
"""The default host timeout in seconds, if a restart may repeat all work."""


def timeout_in(environ: Mapping[str, str], *, is_restart_cheap: bool) -> float:
    """Returns the seconds for which a job with this environment waits for a silent host; infinite for no limit."""
    if seconds := HOST_TIMEOUT.read_or_default(environ):
        return seconds
    return WITH_SNAPSHOTS if is_restart_cheap else WITHOUT_SNAPSHOTS
