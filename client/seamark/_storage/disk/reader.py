"""Reads the newest saved step that is complete: all its parts are there, and one attempt has computed them."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from seamark._base.exceptions import RestartAbort
from seamark._state.layout import check_divisible
from seamark._state.resharding import NewPart
from seamark._state.schema import Shard, metadata
from seamark._state.transfer import Receiver, send_state
from seamark._storage.disk.writer import KEPT, directory_of
from seamark._torch.group import gather, own_rank
from seamark._worker.notices import tell_user
from seamark.checkpointing.files import make_directory, names_in, path_of, steps
from seamark.checkpointing.marks import CheckpointError
from seamark.checkpointing.reading import examine, load

log = logging.getLogger("seamark.live")


class MissingPart(RestartAbort):
    """Ends the job. It would otherwise go far back, and replace the parts that are left of the later steps."""


class Origin(NamedTuple):
    """What all saved parts of a step have in common."""

    attempt: str | None
    parts: list[Shard]
    differing: list[str]


class StateReader:
    """Reads saved states together with the other ranks.

    Args:
        directory: the checkpoints on disk; empty if there are none.
        parts: by rank, its place in the device mesh.
    """

    def __init__(self, directory: str, parts: list[Shard]) -> None:
        self._rank = own_rank()
        self._shards = self._parts = parts
        self._disk = Path(directory) if directory else None
        self.left_out: dict[int, list[Shard]] = {}
        """The saved steps that were not complete, newest first, and the parts that the model had then."""

    def read_newest(self, wanted: Callable[[], Mapping[str, Any]]) -> tuple[int, Any] | None:
        """The newest step that is complete, and this rank's packed state; None: no step is.

        All ranks call this together.

        Args:
            wanted: returns the packed state of the new objects, for the case that the number of shards has changed.

        Raises:
            MissingPart: more is missing than an interrupted save can explain.
        """
        if self._disk is None:
            return None
        parts = {*self._parts, *_parts_in(self._disk)}
        seen: list[dict[Shard, set[int]]] = gather({part: _steps(self._disk, part) for part in parts})
        newest = None
        for step in sorted(set().union(*(found for rank in seen for found in rank.values())), reverse=True):
            now = [{part for part, found in rank.items() if step in found} for rank in seen]
            first = next(rank for rank, found in enumerate(now) if found)
            states = {part: self._read(part, step) for part in sorted(now[first])[:1] if first == self._rank}
            origin: Origin | None = gather(next(map(_origin, states.values()), None))[first]
            saved_parts = origin.parts if origin and origin.parts else self._shards
            self._parts = self._shards
            if origin and origin.differing:
                self._parts = self._same_ranks(origin)
            if set(saved_parts) == set(self._parts):
                found, state = self._read_own(step, now, states, origin)
            else:
                found, state = self._read_other_parts(step, now, sorted(set(saved_parts)), wanted(), origin)
            if found:
                newest = step, self._share(state, step, origin)
                break
            if any(saved_parts):
                self.left_out[step] = saved_parts
                if self._rank == 0:
                    log.warning(
                        "the saved step %d is left out: a part is missing, damaged, or of another attempt", step
                    )
        self._check_losses(self._disk, has_complete_step=newest is not None)
        self._make_directory(self._disk)
        return newest

    def _same_ranks(self, origin: Origin) -> list[Shard]:
        """The saved parts, if each rank has the place in the device mesh that it had then."""
        pairs = zip(origin.parts, self._shards, strict=False)
        if len(origin.parts) != len(self._shards) or any(shard not in (part, part[:-1]) for part, shard in pairs):
            check_divisible(origin.differing, len(origin.parts), len(self._shards))
        return origin.parts

    def _share(self, state: Any, step: int, origin: Origin | None) -> Any:
        """The state, also for the ranks that have not read it yet. Those that can't see its file get it sent."""
        state = state or self._read(self._parts[self._rank], step, origin)
        has_state = gather(state is not None)
        for rank in (rank for rank, yes in enumerate(has_state) if not yes):
            source = next(
                other for other, yes in enumerate(has_state) if yes and self._parts[other] == self._parts[rank]
            )
            if self._rank == source:
                send_state(state, rank)
            elif self._rank == rank:
                state = Receiver(source).state()
        return state

    def _check_losses(self, disk: Path, *, has_complete_step: bool) -> None:
        """Raises MissingPart if saved parts are lost. One that was never saved, because of a fault, is no loss."""
        if not self.left_out:
            return
        step, needed = next(iter(self.left_out.items()))
        told = gather({part: bool(_steps(disk, part)) for part in _parts_in(disk) if part})
        if not any(any(has_steps.values()) for has_steps in told):
            return
        missing = ", ".join(directory_of(disk, part).name for part in sorted(set(needed).difference(*told)))
        too_many = len(self.left_out) >= KEPT
        if missing and (too_many or not has_complete_step):
            problem = f"has parts of step {step}, but no rank finds {missing} in it"
        elif too_many:
            problem = f"has only some parts of each of the steps {', '.join(map(str, sorted(self.left_out)))}"
        else:
            return
        raise MissingPart(
            f"{disk} {problem}: make all directories shard-N available to the hosts of the job. To continue from an "
            "older step, or from step 0, move the files of the later steps away"
        )

    def _make_directory(self, disk: Path) -> None:
        """Makes the directory of this rank's part before the first save. So a missing one is lost, not merely late."""
        part = self._parts[self._rank]
        if part and self._parts.index(part) == self._rank:
            with contextlib.suppress(OSError):  # the first save reports it
                make_directory(directory_of(disk, part))

    def _read_own(
        self, step: int, seen: list[set[Shard]], states: dict[Shard, Any], origin: Origin | None
    ) -> tuple[bool, Any]:
        """Whether all parts are there, and this rank's; None if it has to get it from another rank."""
        readers = {part: _reader(part, [part in rank for rank in seen], self._parts) for part in self._parts}
        own = {part for part, reader in readers.items() if reader == self._rank}
        states = {part: states.get(part) or self._read(part, step, origin) for part in own}
        if None in readers.values():
            return False, None
        origins = [one for told in gather([_origin(state) for state in states.values()]) for one in told]
        if any(one is None or one != origins[0] for one in origins):
            return False, None
        state = states.get(self._parts[self._rank])
        for part, reader in sorted(readers.items()):
            # On disks of their own, only a rank with another part may see the file.
            first = self._parts.index(part)
            if reader is not None and self._parts[reader] != part:
                if self._rank == reader:
                    send_state(states[part], first)
                elif self._rank == first:
                    state = Receiver(reader).state()
        return True, state

    def _read_other_parts(
        self, step: int, seen: list[set[Shard]], parts: list[Shard], wanted: Mapping[str, Any], origin: Origin | None
    ) -> tuple[bool, Any]:
        """Whether all parts of another division are there, and what this rank needs of them."""
        if not all(any(part in rank for rank in seen) for part in parts):
            return False, None
        new, complete = NewPart(wanted), True
        for part in parts:
            sees = [part in rank for rank in seen]
            state = self._read(part, step, origin) if sees[self._rank] else None
            for rank in (rank for rank, yes in enumerate(sees) if not yes):
                if self._rank == sees.index(True):
                    send_state(state, rank)
                elif self._rank == rank:
                    state = Receiver(sees.index(True)).state()
            if state is None:
                complete = False
            else:
                new.add(state)
        return (True, new.state()) if all(gather(complete)) else (False, None)

    def _read(self, part: Shard, step: int, origin: Origin | None = None) -> Any:
        """A saved part, of this origin if one is given; None if there is none."""
        assert self._disk is not None
        path = path_of(directory_of(self._disk, part), step)
        try:
            state = load(examine(path)) if path.exists() else None
        except CheckpointError as error:
            tell_user(str(error))
            return None
        return state if origin in (None, _origin(state)) else None


def _steps(place: Path, part: Shard) -> set[int]:
    names = names_in(directory_of(place, part))
    return steps(names, ".pt") & steps(names, ".done")


def _origin(state: Any) -> Origin | None:
    if state is None:
        return None
    found = state if isinstance(state, dict) else {}
    return Origin(
        metadata(found).get("attempt"), metadata(found).get("parts", []), metadata(found).get("differing", [])
    )


def _reader(part: Shard, sees: list[bool], parts: Sequence[Shard]) -> int | None:
    """The rank that reads a part: one that needs it, if possible."""
    ranks = [rank for rank, yes in enumerate(sees) if yes]
    return min(ranks, key=lambda rank: (parts[rank] != part, rank), default=None)


def _parts_in(place: Path) -> Iterator[Shard]:
    yield ()
    for one in place.glob("shard-*"):
        numbers = one.name.split("-")[1:]
        if all(map(str.isdecimal, numbers)):
            yield tuple(map(int, numbers))
