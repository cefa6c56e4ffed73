"""Arguments of other systems that have no meaning in Seamark: they are accepted, so that a script need not change."""

from __future__ import annotations

import functools
import logging

log = logging.getLogger(__name__)


@functools.cache
def ignore(owner: str, *names: str) -> None:
    """Write to the log, once in each process, that these arguments have no effect. Without names this does nothing."""
    if names:
        log.info("%s ignores %s: Seamark has no use for it", owner, ", ".join(names))
