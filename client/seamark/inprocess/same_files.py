"""Compares digests of the user's source files across ranks through the TCPStore, in jobs without daemons."""

from __future__ import annotations

import contextlib
import json
from typing import Any

from seamark._base.shortening import listed
from seamark._base.source_files import SOURCE_FILES
from seamark._worker.connection.notices import tell_user

_compared: set[str] = set()


def compare(store: Any, moment: str) -> None:
    """Warns about source files that differ from those of the first rank to reach ``moment``.

    Each process runs the comparison once per ``moment``.
    """
    if moment in _compared:
        return
    own = SOURCE_FILES.digests.copy()
    # A store that does not answer is a failure, which the rank meets at its next use of the store.
    with contextlib.suppress(RuntimeError):
        first = json.loads(store.compare_set(f"seamark_files {moment}", "", json.dumps(own)))
        _compared.add(moment)
        if names := sorted(name for name, digest in own.items() if first.get(name, digest) != digest):
            tell_user(
                f"source files changed since the job began, or differ between hosts: {listed(names)}. Ranks may run "
                "different code: give all hosts the same files, and start the job again"
            )
