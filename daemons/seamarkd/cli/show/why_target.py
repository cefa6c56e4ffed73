"""What ``seamark why`` is asked about."""

from __future__ import annotations

from msgspec import Struct


class Target(Struct, frozen=True):
    """A job, or a rank, data set or shard of it."""

    job: str
    rank: int | None = None
    dataset: str = ""
    shard: int = -1
