"""The positions of all ranks in their data, which survive faults.

At each commit a rank writes its position into its host's memory, where a new process finds it. If the host is lost, the
new process takes the position of the last saved state, and skips as many batches as the other ranks have taken since.
"""

from __future__ import annotations

import contextlib
import logging
import pickle
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch.distributed as dist

from seamark.live.data import Batch, Batches, Position
from seamark.live.group import gather, host_group
from seamark.live.random_numbers import mixed_seed

log = logging.getLogger("seamark.live")

Saved = tuple[int, list[list[tuple[Any, ...]]]]
"""A step, and the positions of each rank at its begin, one for each loader. A checkpoint can hold plain tuples."""


class Positions:
    """This rank's position in each of its loaders, at the begin of the latest steps.

    Args:
        directory: the job's directory in the host's memory; None if there is none.
        before: the positions that this process had before the fault, if it has lived through it.
    """

    def __init__(self, directory: Path | None, before: Positions | None) -> None:
        self._rank = dist.get_rank()
        self._file = directory / f"data-{self._rank}" if directory else None
        self._loaders: list[Batches[Any]] = []
        self._known: dict[int, list[Position]] = before._known if before else self._read()
        self.saved: Saved | None = before.saved if before else None
        """The positions of all ranks at the last saved state."""

    def open(self, loader: Iterable[Batch], step: int, seed: int | None) -> Batches[Batch]:
        """The batches of a loader from this step on. All ranks call this together."""
        number = len(self._loaders)
        if number and seed is not None:
            # Otherwise two loaders of equal length would shuffle alike.
            seed = mixed_seed(seed, number, -1)
        position = self._at(step, number)
        saved_at = self.saved[0] if self.saved and self.saved[0] <= step else -1
        told: list[tuple[int, int]] = gather((position.total if position else -1, saved_at))
        totals, steps = zip(*told, strict=True)
        if min(totals) < 0 <= max(steps):
            # Only now: with many ranks, their positions are megabytes.
            self._share_saved(steps.index(max(steps)))
        if position is not None:
            batches = Batches(loader, position, seed, self._rank)
        else:
            ranks = self.saved[1] if self.saved and max(steps) >= 0 else []
            older = Position(*ranks[self._rank % len(ranks)][number]) if ranks else Position()
            batches = Batches(loader, older, seed, self._rank)
            batches.skip(max(totals) - older.total)
            # The state may be saved before the next commit.
            self._known.setdefault(step, []).append(batches.position())
        self._loaders.append(batches)
        return batches

    def close(self) -> None:
        """Lets go of the loaders, so that their worker processes end. The positions stay."""
        self._loaders.clear()

    def keep(self, step: int) -> None:
        """Keeps the positions at which this step begins, and those of the step before."""
        if not self._loaders:
            return
        self._known = {one: positions for one, positions in self._known.items() if one == step - 1}
        self._known[step] = [one.position() for one in self._loaders]
        if self._file is not None:
            new = self._file.with_suffix(".new")
            try:
                new.write_bytes(pickle.dumps(self._known))
                new.replace(self._file)
            except OSError as error:
                log.error("the position in the data is not kept: %s", error)
                self._file = None

    def save(self, step: int) -> Saved | None:
        """The positions of all ranks at this step. All ranks call this together."""
        if self._loaders:
            self.saved = (step, gather(self.plain(step)))
        return self.saved

    def plain(self, step: int) -> list[tuple[Any, ...]]:
        """This rank's positions at the begin of a step."""
        return [tuple(one) for one in self._known.get(step, ())]

    def _share_saved(self, source: int) -> None:
        """Gives all ranks the saved positions that one rank has."""
        box = [self.saved if self._rank == source else None]
        dist.broadcast_object_list(box, source, group=host_group())
        self.saved = box[0]

    def _at(self, step: int, number: int) -> Position | None:
        positions = self._known.get(step, [])
        return positions[number] if number < len(positions) else None

    def _read(self) -> dict[int, list[Position]]:
        with contextlib.suppress(OSError, ValueError, EOFError, pickle.UnpicklingError):
            if self._file is not None:
                return dict(pickle.loads(self._file.read_bytes()))
        return {}
