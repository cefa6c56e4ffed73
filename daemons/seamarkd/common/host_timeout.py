"""The time for which a job outside the restart wrapper waits for a silent host."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping

from seamark._base.environment import HOST_TIMEOUT, timeout_setting

WITH_SNAPSHOTS = 30.0
"""The default host timeout in seconds, if a restart repeats little work."""
WITHOUT_SNAPSHOTS = 600.0
"""The default host timeout in seconds, if a restart may repeat all work."""


def timeout_in(environ: Mapping[str, str], *, is_restart_cheap: bool) -> float:
    """Returns the seconds for which a job with this environment waits for a silent host; infinite for no limit."""
    # The command of an earlier release does not check the setting.
    with contextlib.suppress(ValueError):
        if (seconds := timeout_setting(environ, HOST_TIMEOUT)) is not None:
            return seconds or math.inf
    return WITH_SNAPSHOTS if is_restart_cheap else WITHOUT_SNAPSHOTS
