"""What this process reports about the failure that ends it, as evidence for the coordinator."""

from __future__ import annotations

import sys
from contextlib import suppress
from types import TracebackType

from seamark._base.shortening import shortened
from seamark._failures.kinds import KINDS
from seamark._shards.leases import Shards, open_shards
from seamark._shards.requests import ShardError
from seamark._shards.shard import TEXT_LIMIT, Batch, kind_or_none, text_of

LINGER_MS = 500
"""Milliseconds that an ending process has to send its report."""


def report_failure(kind: str, batch: int | Batch | None = None, text: str = "") -> None:
    """Report the kind of failure that is about to end this process or its iteration.

    The coordinator trusts this more than any other evidence (docs/data/shards.md). Seamark reports uncaught exceptions
    by itself, so this is for what only your script knows::

        if not numbers_are_finite(batch):
            seamark.report_failure("poison_input", batch)
            sys.exit(1)

    Args:
        kind: the kind of failure: spot_preemption, poison_input, oom, transient, timeout, hardware or unknown.
        batch: the batch that failed.
        text: a human-readable explanation.

    Raises:
        ValueError: ``kind`` is not a kind of failure.
        ShardError: this process has opened no shards.
    """
    if kind not in KINDS:
        raise ValueError(f"{kind!r} is not a kind of failure: choose one of {', '.join(KINDS)}")
    if not open_shards():
        raise ShardError("report_failure() reports about a shard, and this process has opened none")
    _working().tell(kind, batch, shortened(text, TEXT_LIMIT))


def report_exception(error: BaseException) -> None:
    """Report an exception that ends this process or its iteration, if it has opened shards."""
    if open_shards():
        _working().tell(kind_or_none(error), None, text_of(error))


def _working() -> Shards:
    """The consumer that works on a shard. Only one may report: the coordinator goes by the latest report."""
    return max(open_shards(), key=lambda shards: shards.in_hand is not None)


def watch_exceptions() -> None:
    """Installs a ``sys.excepthook`` that reports uncaught exceptions to the coordinator."""
    global _watching
    if _watching:
        return
    _watching = True
    before = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        with suppress(Exception):
            report_exception(error)
            for shards in open_shards():
                shards.abandon(LINGER_MS)
        before(kind, error, trace)

    sys.excepthook = report


_watching = False
