"""Which ranks' output ``seamark run`` prints, by torchrun's ``--tee`` and ``--local-ranks-filter``."""

from __future__ import annotations

import re
from string import Template
from typing import ClassVar

import click
from msgspec import Struct

PREFIX = "[${role_name}${local_rank}]:"
ALL_RANKS = re.compile(r"[0-3]", re.ASCII)
BY_RANK = re.compile(r"\d+:[0-3](,\d+:[0-3])*", re.ASCII)


class Streams(Struct, frozen=True):
    """The local ranks of which torchrun would take at least one stream; ``local_ranks`` is None for all ranks.

    A rank's log has both streams, so it does not matter which one was meant.
    """

    TYPE: ClassVar[click.ParamType[Streams]]
    local_ranks: frozenset[int] | None

    def includes(self, local_rank: int) -> bool:
        """Whether this rank is meant."""
        return self.local_ranks is None or local_rank in self.local_ranks


class _StreamsType(click.ParamType[Streams]):
    name = "STREAMS"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Streams:
        """Raises click.BadParameter for what torchrun does not take either."""
        if isinstance(value, Streams):
            return value
        text = str(value)
        if ALL_RANKS.fullmatch(text):
            return Streams(frozenset() if text == "0" else None)
        if not BY_RANK.fullmatch(text):
            self.fail(f"{text!r}: write 0, 1, 2 or 3 for all ranks, or RANK:STREAMS,... such as 0:3,1:2", param, ctx)
        pairs = (pair.split(":") for pair in text.split(","))
        return Streams(frozenset(int(rank) for rank, streams in pairs if streams != "0"))


Streams.TYPE = _StreamsType()


class LocalRanks(click.ParamType[frozenset[int] | None]):
    """Numbers with commas between them; None, for all ranks, if there are none."""

    name = "RANK,..."

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> frozenset[int] | None:
        """Raises click.BadParameter for anything else."""
        if isinstance(value, frozenset):
            return value
        if not str(value).strip():
            return None
        parts = [part.strip() for part in str(value).split(",")]
        if not all(part.isascii() and part.isdecimal() for part in parts):
            self.fail(f"{value!r}: write local ranks with commas between them, such as 0,1", param, ctx)
        return frozenset(map(int, parts))


class ShownRanks(Struct, frozen=True):
    """The ranks whose output is printed, and what stands before each line.

    Attributes:
        streams: the local ranks of ``--tee``.
        only: the local ranks of ``--local-ranks-filter``; None for all.
        workers: the ranks on each node.
    """

    streams: Streams
    only: frozenset[int] | None
    workers: int
    role: str
    hostname: str
    template: str = PREFIX

    def prefix(self, rank: int) -> str | None:
        """What stands before the lines of this rank; None if they are not printed."""
        local_rank = rank % self.workers
        if not self.streams.includes(local_rank) or (self.only is not None and local_rank not in self.only):
            return None
        return Template(self.template).safe_substitute(
            role_name=self.role, local_rank=local_rank, rank=rank, hostname=self.hostname
        )
