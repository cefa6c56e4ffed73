"""Measures how far the restarts of a job went back, from the records of its run and of the reference."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from typing import NamedTuple

LONG = 10
"""The repeated steps from which a rollback counts as long."""
EVENTS = {
    "an epoch's end": re.compile(r"history\.append\(\(?total|# the end of an epoch"),
    "an evaluation": re.compile(r"^model\.eval\(\)|# an evaluation"),
    "a save": re.compile(r"^torch\.save\(|# a save"),
}
"""The statements of the templates that show each event."""


class Rollback(NamedTuple):
    steps: int
    crossed: tuple[str, ...] = ()

    @property
    def is_long_and_crosses(self) -> bool:
        return self.steps >= LONG and bool(self.crossed)

    def __str__(self) -> str:
        return f"repeated {self.steps}" + (f" across {', '.join(self.crossed)}" if self.crossed else "")


def rollbacks(updates: Sequence[tuple[str, str]], visits: Sequence[tuple[str, int]], optimizers: int) -> list[Rollback]:
    """One rollback for each restart after which the job has trained again.

    Args:
        updates: the process and the checksum of the weights, for each update of the job.
        visits: each statement that the reference has run, with the number of updates before it.
        optimizers: the updates in one step.
    """
    events = {name: {count for text, count in visits if pattern.search(text)} for name, pattern in EVENTS.items()}
    found, done = [], []
    for _, own in itertools.groupby(updates, key=lambda update: update[0]):
        checksums = [checksum for _, checksum in own]
        kept = done.index(checksums[0]) if checksums[0] in done else len(done)
        if done:
            crossed = (name for name, counts in events.items() if any(kept < count < len(done) for count in counts))
            found.append(Rollback((len(done) - kept) // optimizers, tuple(crossed)))
        done[kept:] = checksums
    return found


def summary(scripts: Sequence[Sequence[Rollback]]) -> str:
    """The share of the scripts that have had a long rollback across an event."""
    long = [{name for each in own if each.is_long_and_crosses for name in each.crossed} for own in scripts]
    count = sum(map(bool, long))
    events = ", ".join(f"{name}: {sum(name in own for own in long)}" for name in EVENTS)
    share = f"{count} of {len(scripts)} scripts ({count / len(scripts):.0%})"
    return f"{share} have repeated at least {LONG} steps across an event ({events})"
