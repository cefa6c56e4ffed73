"""The part "exchange" of ``size.py``: the bytes that ranks receive in Seamark's collectives. Simulated.

It runs the real rules of the tree and of each collective for an FSDP2 job, whose tensors differ on all ranks.
"""

from __future__ import annotations

import functools
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import xxhash
from rich import box
from rich.table import Table

from harness.simulated_hosts import RANKS_PER_HOST
from harness.summary import duration
from seamark._base.rank_tree import (
    Decision,
    Exchange,
    Reduction,
    Runs,
    children_of,
    column_sums,
    encode,
    neighbours_of,
    subtree_of,
)
from seamark._storage.host_plan import Need, room_for
from seamark._storage.memory.retention import Version, Vote, restorable_among
from seamark._storage.memory.sharing import RankHost, Replicas, TensorKey, added, receivers
from seamark._torch.collectives import FIRST_BYTES

TENSORS = 100


class Outcome(NamedTuple):
    """By rank, the answer for its subtree and the bytes that it has received; and the CPU seconds of rank 0's rules."""

    answers: list[Any]
    received: list[int]
    seconds: float


def simulate(values: Sequence[Any], exchange: Exchange) -> Outcome:
    """Runs one collective for all ranks in this thread. ``values`` is indexed by rank."""
    size = len(values)
    merged, received = list(values), [0] * size
    began = 0.0
    for rank in reversed(range(size)):
        below = [merged[child] for child in children_of(rank, size)]
        received[rank] = sum(map(_bytes_of, below))
        began = time.process_time()
        merged[rank] = exchange.merge([values[rank], *below])
    answers = [exchange.conclude(merged[0])] * size
    seconds, whole = time.process_time() - began, _bytes_of(answers[0])
    for rank in range(size):
        for child in children_of(rank, size):
            answers[child] = exchange.narrow(answers[rank], child - rank, subtree_of(child, size).stop - rank)
            received[child] += whole if answers[child] is answers[0] else _bytes_of(answers[child])
    return Outcome(answers, received, seconds)


def _bytes_of(value: object) -> int:
    return max(FIRST_BYTES, 8 + len(encode(value)))


def _collectives(ranks: int) -> Iterator[tuple[str, list[Any], Exchange]]:
    hosts = [f"node-{rank // RANKS_PER_HOST:04d}" for rank in range(ranks)]
    places = [RankHost(host, xxhash.xxh3_64_hexdigest(host.encode())) for host in hosts]
    votes = [list(Vote(missing=1, microseconds=20_000 + rank, other_step=2**31)) for rank in range(ranks)]
    yield "a vote", votes, Reduction(column_sums)

    keys = [TensorKey("model", number, 1 << 20) for number in range(TENSORS)]
    everywhere = Replicas(range(ranks), places)
    sums = [{key: [everywhere.term(rank, key, rank), 0] for key in keys} for rank in range(ranks)]
    yield f"comparing {TENSORS} tensors", sums, Reduction(added)

    yield "the table of hosts", [Runs.of([place]) for place in places], Reduction(Runs.joined)
    yield "the table of shards", [Runs.of([(rank,)]) for rank in range(ranks)], Reduction(Runs.joined)

    needs = [Runs.of([Need(host, 2**40, 2**30, 2**30, 2**30)]) for host in hosts]
    plan = functools.partial(room_for, receivers=receivers(hosts))
    yield "planning the memory", needs, Decision(lambda told: [plan(told)] * ranks)

    seen = [Runs.of([_held_on(rank // RANKS_PER_HOST, ranks)]) for rank in range(ranks)]
    yield "finding the snapshots", seen, Decision(lambda told: [restorable_among(told, hosts)] * ranks)


def _held_on(host: int, ranks: int) -> tuple[tuple[Version, int], ...]:
    """Two steps of the ranks of a host, and of the host before it."""
    owners = sorted({rank % ranks for rank in range((host - 1) * RANKS_PER_HOST, (host + 1) * RANKS_PER_HOST)})
    return tuple((version, rank) for version in [Version(step, "0" * 16, ranks) for step in (1, 2)] for rank in owners)


def measure(ranks: int) -> list[dict[str, Any]]:
    """Returns a row for each collective, with the largest and the mean number of bytes that a rank receives."""
    links = max(len(neighbours_of(rank, ranks)) for rank in range(ranks))
    rows = []
    for name, values, exchange in _collectives(ranks):
        _, received, seconds = simulate(values, exchange)
        figures = {"largest": max(received), "mean": round(statistics.mean(received)), "cpu": round(seconds, 6)}
        rows.append({"ranks": ranks, "collective": name, "neighbours": links, **figures})
    return rows


def table(rows: Sequence[dict[str, Any]]) -> Table:
    """All figures."""
    shown = Table(title="Bytes that a simulated rank receives", box=box.SIMPLE_HEAD)
    shown.add_column("collective")
    for heading in ("ranks", "most neighbours", "largest", "mean", "CPU of rank 0"):
        shown.add_column(heading, justify="right")
    names = list(dict.fromkeys(row["collective"] for row in rows))
    for row in sorted(rows, key=lambda row: names.index(row["collective"])):
        counts = (f"{row[name]:,}" for name in ("ranks", "neighbours", "largest", "mean"))
        shown.add_row(row["collective"], *counts, duration(row["cpu"]))
    return shown
