"""Pure rules that decide, from object names alone, which checkpoints are complete and which may be deleted."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

NAME = re.compile(r"(step|snapshot)_(\d{8,})\.(\w*)\.([\w-]+)\.of-(\d+)\.job-(\d+)\.([0-9a-f]{16})")
PIN = re.compile(r"step_(\d{8,})\.keep")
"""An empty file with this name keeps a step from being deleted, also in an ordinary directory."""
WITH_FILES = re.compile(r"step_(\d{8,})\.last-with-files")
"""An empty file with this name does the same, while the later checkpoints lack the script's files."""
ANCHORS = "anchor"
"""The subfolder for the anchor, which has the layout of a checkpoint directory."""
ABANDONED = "abandoned-"
"""Begins the name of a subfolder in that layout, with the checkpoints that a run has gone back behind."""
ROLLBACK = "resumed-from-{step}"
"""An empty file with this name records that ``--resume-step`` has taken effect, also in an ordinary directory."""


class Upload(NamedTuple):
    """One file of a checkpoint. Its manifest is ``NAME.json``, and its chunks are in ``chunks/NAME``.

    Attributes:
        kind: "step" for a regular checkpoint, or "snapshot" for an emergency checkpoint.
        attempt: is equal in the files that belong together.
        part, parts: which file it is, and how many the save has.
        owner: the number of the job that has written it.
        id: a suffix that starts with a timestamp and makes the name unique.
    """

    kind: str
    step: int
    attempt: str
    part: str
    parts: int
    owner: int
    id: str

    @classmethod
    def named(cls, name: str) -> Upload | None:
        """Parses an upload's name. Returns None if it is not in Seamark's format."""
        found = NAME.fullmatch(name)
        return found and cls(found[1], int(found[2]), found[3], found[4], int(found[5]), int(found[6]), found[7])

    @property
    def is_of_rank(self) -> bool:
        """Whether it has one rank's bytes of a snapshot, rather than a model shard as a packed state."""
        return self.part.startswith("rank-")

    def __str__(self) -> str:
        return f"{self.kind}_{self.step:08d}.{self.attempt}.{self.part}.of-{self.parts}.job-{self.owner}.{self.id}"


def grouped(uploads: Iterable[Upload]) -> list[list[Upload]]:
    """Groups files by checkpoint, newest checkpoint first."""
    saves = defaultdict[object, list[Upload]](list)
    for each in sorted(uploads, key=lambda each: (each.step, each.owner, each.id), reverse=True):
        saves[each.kind, each.step, each.attempt, each.parts].append(each)
    return list(saves.values())


def has_all_parts(save: list[Upload]) -> bool:
    """Whether a save is complete. The copies of a lost host's snapshots don't count, because they may lack tensors."""
    return len({each.part for each in save if each.kind == "step" or each.part.endswith("-share")}) == save[0].parts


def may_be_complete(save: list[Upload]) -> bool:
    """Whether a save has all parts, if the copies of a lost host's snapshots count. A resume tries such a save."""
    return len({each.part.rpartition("-")[0] if each.is_of_rank else each.part for each in save}) == save[0].parts


def superseded(
    published: Collection[Upload], begun: Collection[Upload], newest: Upload, kept: int, pinned: Collection[int]
) -> set[Upload]:
    """The files that may be deleted now that ``newest`` is published.

    Args:
        published: the valid manifests.
        begun: all files that have a manifest or chunks.
        kept: how many complete saves stay.
        pinned: steps that stay beside these.
    """
    complete = [save for save in grouped(published) if save[0].step <= newest.step and has_all_parts(save)]
    if not any(newest in save for save in complete):
        return set()
    stay = {each for at, save in enumerate(complete) if at < kept or save[0].step in pinned for each in save}
    return {each for each in begun if each.step < newest.step or each.owner < newest.owner} - stay - {newest}


def pinned_steps(names: Iterable[str]) -> set[int]:
    """The steps that have a `PIN`, or a `WITH_FILES`."""
    return {int(found[1]) for name in names if (found := PIN.fullmatch(name) or WITH_FILES.fullmatch(name))}


def is_pin_due(times: Mapping[str, float], hours: float, now: float) -> bool:
    """Returns whether none of the files in ``times`` is a `PIN` from the last ``hours`` hours."""
    return all(now - at >= 3_600 * hours for name, at in times.items() if PIN.fullmatch(name))
