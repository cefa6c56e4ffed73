"""Loads the latest complete checkpoint, meaning that all its parts exist and come from the same attempt."""

from __future__ import annotations

import logging
import sys
from collections.abc import Container, Mapping, Sequence
from typing import Any, NamedTuple

from seamark._base.aborts import RunRefused
from seamark._base.exceptions import RestartAbort
from seamark._checkpoint_files.marks import CheckpointError
from seamark._migrations.state import NewerState, check_version, upgrade, version_of
from seamark._state.layout import check_divisible, similar_rank
from seamark._state.resharding import NewPart
from seamark._state.schema import KEYS, Shard, metadata
from seamark._state.transfer import exchange
from seamark._storage.disk.directory import KEPT
from seamark._storage.disk.state_directory import StateDirectory, name_of_part, parts_of_step, snapshot_of_step
from seamark._storage.interface import Found, Template
from seamark._storage.memory.index import SnapshotFinder
from seamark._storage.memory.sharing import own_host
from seamark._torch.group import gather, of_rank, own_rank
from seamark._worker.connection.notices import tell_user

log = logging.getLogger("seamark.live")


class MissingPart(RunRefused):
    """Aborts the job because checkpoint parts are lost.

    The run would otherwise resume from a much older step and overwrite the remaining parts of later checkpoints.
    """


class Origin(NamedTuple):
    """The metadata that must be equal in all parts of one checkpoint."""

    attempt: str | None
    parts: list[Shard]
    differing: list[str]
    version: int


class StateReader:
    """Loads checkpoints collectively on all ranks.

    Args:
        directory: the checkpoint directory.
        parts: each rank's coordinates in the device mesh.
    """

    def __init__(self, directory: StateDirectory, parts: list[Shard]) -> None:
        self._rank = own_rank()
        self._shards = self._parts = parts
        self._directory = directory
        self.left_out: dict[int, list[Shard]] = {}
        """The incomplete steps that were skipped, newest first, each with the parts that it should have had."""

    def read_newest(self, template: Template, *, is_new_job: bool = False, only: int | None = None) -> Found | None:
        """Returns this rank's state from the latest complete checkpoint in the present form, or None.

        If ``only`` is given, no other step is considered. Raises `NewerState` if this release can't read the state.
        """
        parts = {*self._parts, *self._directory.parts()}
        told = gather(({part: self._directory.steps(part) for part in parts}, self._directory.snapshot_steps()))
        seen: list[dict[Shard, set[int]]] = [checkpoints for checkpoints, _ in told]
        of_checkpoints = set().union(*(found for rank in seen for found in rank.values()))
        of_snapshots: set[int] = set().union(*(steps for _, steps in told))
        if only is not None:
            of_checkpoints, of_snapshots = of_checkpoints & {only}, of_snapshots & {only}
        begun, regular = self._regular_among(of_snapshots)
        newest = None
        for step in sorted(of_checkpoints | of_snapshots, reverse=True):
            newest = self._read_checkpoint(step, seen, template) if step in of_checkpoints else None
            try:
                if newest := newest or (self._read_snapshot(step, template, regular) if step in of_snapshots else None):
                    break
            except NewerState:
                # After a fallback, later saves would replace that state.
                raise
            except RestartAbort as abort:
                # Unlike a periodic checkpoint, an emergency checkpoint may have each rank's own gradients.
                if step in regular or not any(older < step for older in (*of_checkpoints, *regular)):
                    raise
                of_snapshots.remove(step)
                tell_user(
                    f"step {step} can't be restored, so Seamark falls back to an older checkpoint: "
                    f"{abort.reason.partition(':')[0]}"
                )
        if only is None:
            self._check_losses(has_complete_step=newest is not None)
            later = (step for step in begun & of_snapshots if not newest or step > newest.step)
            self._check_shares(sorted(later), newest)
        latest = max([*(of_snapshots - begun), *([*self.left_out, *of_snapshots] if is_new_job else ())], default=0)
        if self._rank == 0 and latest > (first := newest.step if newest else 0):
            tell_user(
                f"{self._directory.path} has only parts of step {latest}, so training starts at step {first}. "
                "The other parts are missing or damaged"
            )
        if only is None and (own := self._parts[self._rank]) and self._parts.index(own) == self._rank:
            # If each part has its place before the first save, a missing one is lost, and not merely late.
            self._directory.add(own)
        return newest and newest._replace(state=upgrade(newest.state))

    def _regular_among(self, steps: set[int]) -> tuple[set[int], set[int]]:
        """Returns the steps that have some shares of a regular checkpoint, and those that have all.

        A failure during a write leaves the former beside an emergency checkpoint of the same step.
        """
        told = gather((self._directory.begun_steps(), self._directory.divided_steps())) if steps else []
        return steps & set().union(*(begun for begun, _ in told)), steps & set().union(*(whole for _, whole in told))

    def _read_checkpoint(self, step: int, seen: list[dict[Shard, set[int]]], template: Template) -> Found | None:
        now = [{part for part, found in rank.items() if step in found} for rank in seen]
        first = next(rank for rank, found in enumerate(now) if found)
        if any(() in rank for rank in now):
            self._directory.share_download(step)
        states = {part: self._read(part, step) for part in sorted(now[first])[:1] if first == self._rank}
        origin: Origin | None = of_rank(first, next(map(_origin, states.values()), None))
        if origin:
            check_version(origin.version, self._directory.path)
        saved_parts = origin.parts if origin and origin.parts else self._shards
        self._parts = self._shards
        if origin and origin.differing:
            self._parts = self._same_ranks(origin)
        if set(saved_parts) == set(self._parts):
            found, state = self._read_own(step, now, states, origin)
        else:
            found, state = self._read_other_parts(step, now, sorted(set(saved_parts)), template(), origin)
        if found:
            return Found(step, self._with_own_objects(self._share(state, step, origin)), "disk")
        if any(saved_parts):
            self.left_out[step] = saved_parts
            if self._rank == 0:
                log.warning(
                    "the saved step %d is skipped: a part is missing, damaged, or from a different attempt", step
                )
        return None

    def _read_snapshot(self, step: int, template: Template, regular: Container[int]) -> Found | None:
        disk = self._directory
        when_damaged = f"a file of step {step} in {disk.path} does not match its checksum, and is not used"
        files = disk.snapshots_together(step)
        versions = [version_of(file.description.small_entry(KEYS["version"])) for file in files if file.description]
        check_version(max(gather(max(versions, default=0))), disk.path)
        finder = SnapshotFinder(files, own_host(), when_damaged, is_remote=disk.has_manifests)
        _, found = finder.restore(self._shards, template)
        return found and found._replace(source="disk", is_emergency=step not in regular)

    def _with_own_objects(self, state: Any) -> Any:
        """Returns ``state`` with the writing rank's small per-rank objects replaced by this rank's."""
        by_rank = state.pop(KEYS["by_rank"], None) if isinstance(state, dict) else None
        return state | by_rank[similar_rank(self._rank, sorted(by_rank))] if by_rank else state

    def _same_ranks(self, origin: Origin) -> list[Shard]:
        """Returns the saved parts, after checking that each rank's mesh coordinates are unchanged."""
        pairs = zip(origin.parts, self._shards, strict=False)
        if len(origin.parts) != len(self._shards) or any(shard not in (part, part[:-1]) for part, shard in pairs):
            check_divisible(origin.differing, len(origin.parts), len(self._shards))
        return origin.parts

    def _share(self, state: Any, step: int, origin: Origin | None) -> Any:
        """Returns this rank's state, reading it if needed. Ranks that can't see their file receive it from a peer."""
        state = state or self._read(self._parts[self._rank], step, origin)
        has_state = gather(state is not None)
        offered = [part if yes else None for part, yes in zip(self._parts, has_state, strict=True)]
        routes = [(offered.index(part), rank) for rank, part in enumerate(self._parts) if not has_state[rank]]
        return next(iter(exchange(routes, lambda _: state).values()), state)

    def _check_shares(self, unusable: Sequence[int], newest: Found | None) -> None:
        """Raises MissingPart if more checkpoints lack a share than the one that a failure may have cut off."""
        if len(unusable) >= (KEPT if newest else 2) and not self._directory.has_manifests:
            raise MissingPart(
                f"{self._directory.path} has only some intact files of each of the steps "
                f"{', '.join(map(str, unusable))}, and nothing was deleted. Restore the files of their folders. To "
                "continue from an older step, or from step 0, move these folders away"
            )

    def _check_losses(self, *, has_complete_step: bool) -> None:
        """Raises MissingPart if saved parts were lost. A part that a failure kept from being written does not count."""
        disk = self._directory
        if disk.has_manifests and not has_complete_step:
            if disk.complete_steps() and not disk.store.has_write_back_cache:
                raise MissingPart(
                    f"all checkpoints in {disk.path} are damaged, and nothing was deleted. Restore the objects, or "
                    "start again with --from-scratch or in another directory"
                )
            if self._rank == 0 and (steps := [file.step for file in disk.files() if not file.is_emergency]):
                tell_user(f"{disk.path} has only parts of step {max(steps)}, so training starts at step 0")
        if not self.left_out or disk.has_manifests:
            return
        step, needed = next(iter(self.left_out.items()))
        told = gather({part: bool(disk.steps(part)) for part in disk.parts() if part})
        if not any(any(has_steps.values()) for has_steps in told):
            return
        missing = ", ".join(name_of_part(part) for part in sorted(set(needed).difference(*told)))
        # If few saves are kept, the loss of one part leaves only two steps of the others.
        too_many = len(self.left_out) >= (KEPT if has_complete_step or disk.kept >= KEPT else 2)
        if missing and (too_many or not has_complete_step):
            problem = f"has parts of step {step}, but no rank finds {missing} in it"
        elif too_many:
            problem = f"has only some parts of each of the steps {', '.join(map(str, sorted(self.left_out)))}"
        else:
            return
        raise MissingPart(
            f"{disk.path} {problem}: make all directories shard-N available to the hosts of the job. To continue from "
            "an older step, or from step 0, move the files of the later steps away"
        )

    def _read_own(
        self, step: int, seen: list[set[Shard]], states: dict[Shard, Any], origin: Origin | None
    ) -> tuple[bool, Any]:
        """Loads a checkpoint whose sharding is unchanged.

        Returns whether it is complete, and this rank's part, or None if `_share` still has to provide that part.
        """
        readers = {part: _reader(part, [part in rank for rank in seen], self._parts) for part in self._parts}
        own = {part for part, reader in readers.items() if reader == self._rank}
        states = {part: states.get(part) or self._read(part, step, origin) for part in own}
        if None in readers.values():
            return False, None
        origins = [answer for told in gather([_origin(state) for state in states.values()]) for answer in told]
        if any(other is None or other != origins[0] for other in origins):
            return False, None
        # On disks of their own, only a rank with another part may see the file.
        routes = [
            (reader, self._parts.index(part))
            for part, reader in sorted(readers.items())
            if reader is not None and self._parts[reader] != part
        ]
        received = exchange(routes, lambda rank: states[self._parts[rank]])
        return True, next(iter(received.values()), states.get(self._parts[self._rank]))

    def _read_other_parts(
        self, step: int, seen: list[set[Shard]], parts: list[Shard], wanted: Mapping[str, Any], origin: Origin | None
    ) -> tuple[bool, Any]:
        """Loads and reshards a checkpoint. Returns whether it is complete, and this rank's new part."""
        if not all(any(part in rank for rank in seen) for part in parts):
            return False, None
        new, complete = NewPart(wanted), True
        for part in parts:
            state = self._read_for_all(part, step, origin, [part in rank for rank in seen])
            if state is None:
                complete = False
            else:
                new.add(state)
        return (True, new.state()) if all(gather(complete)) else (False, None)

    def _read_for_all(self, part: Shard, step: int, origin: Origin | None, sees: list[bool]) -> Any:
        """Loads one part on all ranks, sending it to the ranks that can't see its file."""
        source, state = sees.index(True), self._read(part, step, origin) if sees[self._rank] else None
        routes = [(source, rank) for rank, yes in enumerate(sees) if not yes]
        return exchange(routes, lambda _: state).get(source, state)

    def _read(self, part: Shard, step: int, origin: Origin | None = None) -> Any:
        """Loads a part, or returns None if it is missing, is corrupt or does not match the given ``origin``."""
        try:
            state = self._directory.read(part, step)
        except CheckpointError as error:
            tell_user(str(error))
            return None
        return state if origin in (None, _origin(state)) else None


def newest_step(directory: StateDirectory, until: int = sys.maxsize) -> int | None:
    """Returns the latest step with a complete checkpoint, as far as this rank can tell without reading tensors."""
    steps = sorted((step for step in directory.all_steps() if step <= until), reverse=True)
    proven = directory.complete_steps()
    return next(
        (at for at in steps if at in proven or snapshot_of_step(directory, at) or parts_of_step(directory, at)), None
    )


def has_saved_state(directory: StateDirectory) -> bool:
    """Returns whether the ranks see any checkpoint part, or the shares of all ranks. Collective."""
    if any(gather(any(map(directory.steps, directory.parts())))):
        return True
    steps = sorted(set().union(*gather(directory.snapshot_steps())), reverse=True)
    finders = (SnapshotFinder(directory.snapshots_together(step), own_host(), "") for step in steps)
    return any(finder.newest(sys.maxsize) for finder in finders)


def _origin(state: Any) -> Origin | None:
    if state is None:
        return None
    saved = state if isinstance(state, dict) else {}
    found = metadata(saved)
    return Origin(found.get("attempt"), found.get("parts", []), found.get("differing", []), version_of(saved))


def _reader(part: Shard, sees: list[bool], parts: Sequence[Shard]) -> int | None:
    """Chooses the rank that reads ``part``, preferring a rank that needs it. Returns None if no rank sees it."""
    ranks = [rank for rank, yes in enumerate(sees) if yes]
    return min(ranks, key=lambda rank: (parts[rank] != part, rank), default=None)
