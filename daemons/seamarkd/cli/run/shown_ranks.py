"""Selects the rank output to print, following torchrun's ``--redirects``, ``--tee`` and ``--local-ranks-filter``."""

from __future__ import annotations

import re
from string import Template
from typing import ClassVar

import click
from msgspec import Struct

PREFIX = "[${role_name}${local_rank}]:"
STDOUT, STDERR = 1, 2
"""The file descriptors of stdout and stderr, which are also their bit flags in ``--tee`` and ``--redirects``."""
ALL_RANKS = re.compile(r"[0-3]", re.ASCII)
BY_RANK = re.compile(r"\d+:[0-3](,\d+:[0-3])*", re.ASCII)


class Streams(Struct, frozen=True):
    """The value of ``--tee`` or ``--redirects``: a bit mask of streams, for all local ranks or per local rank."""

    TYPE: ClassVar[click.ParamType[Streams]]
    of_all: int = 0
    by_rank: dict[int, int] = {}

    def includes(self, local_rank: int, stream: int) -> bool:
        """Returns whether the option selects ``stream`` of ``local_rank``."""
        return bool(self.by_rank.get(local_rank, self.of_all) & stream)


class _StreamsType(click.ParamType[Streams]):
    name = "STREAMS"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Streams:
        """Parses torchrun's syntax for streams, such as ``3`` or ``0:3,1:2``, or raises click.BadParameter."""
        if isinstance(value, Streams):
            return value
        text = str(value)
        if ALL_RANKS.fullmatch(text):
            return Streams(int(text))
        if not BY_RANK.fullmatch(text):
            self.fail(f"{text!r}: write 0, 1, 2 or 3 for all ranks, or RANK:STREAMS,... such as 0:3,1:2", param, ctx)
        pairs = (pair.split(":") for pair in text.split(","))
        return Streams(by_rank={int(rank): int(streams) for rank, streams in pairs})


Streams.TYPE = _StreamsType()


class LocalRanks(click.ParamType[frozenset[int] | None]):
    """The click type of ``--local-ranks-filter``: comma-separated ranks. An empty value gives None, for all ranks."""

    name = "RANK,..."

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> frozenset[int] | None:
        """Parses comma-separated local ranks. Raises click.BadParameter for an invalid value."""
        if isinstance(value, frozenset):
            return value
        if not str(value).strip():
            return None
        parts = [part.strip() for part in str(value).split(",")]
        if not all(part.isascii() and part.isdecimal() for part in parts):
            self.fail(f"{value!r}: write local ranks with commas between them, such as 0,1", param, ctx)
        return frozenset(map(int, parts))


class ShownRanks(Struct, frozen=True):
    """Decides which streams of which ranks are printed, and with which line prefix.

    Attributes:
        tee: the streams that are printed with a prefix.
        redirects: the streams that are not printed, unless ``tee`` has them.
        only: the local ranks of ``--local-ranks-filter``; None for all.
        workers: the number of ranks per node.
    """

    tee: Streams
    redirects: Streams
    only: frozenset[int] | None
    workers: int
    role: str
    hostname: str
    template: str = PREFIX

    @property
    def streams_differ(self) -> bool:
        """Whether the options treat the two streams of a rank differently."""
        return any(self.prefix(rank, STDOUT) != self.prefix(rank, STDERR) for rank in range(self.workers))

    @property
    def is_redirected(self) -> bool:
        """Whether torchrun would write a stream to a file."""
        return self.tee != Streams() or self.redirects != Streams()

    def includes(self, rank: int) -> bool:
        """Whether anything of this rank is printed."""
        return any(self.prefix(rank, stream) is not None for stream in (STDOUT, STDERR))

    def prefix(self, rank: int, stream: int) -> str | None:
        """Returns the line prefix for a rank's stream, or None if the stream is not printed."""
        local_rank = rank % self.workers
        if self.only is not None and local_rank not in self.only:
            return None
        if not self.tee.includes(local_rank, stream):
            return None if self.redirects.includes(local_rank, stream) else ""
        return Template(self.template).safe_substitute(
            role_name=self.role, local_rank=local_rank, rank=rank, hostname=self.hostname
        )
