"""Tells the run's files from those of others, in a tree and in the notes about files that are not stored."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from recipes import made_up_secrets
from recipes.others import REMARKS
from recipes.trees import DATES

NAMES = r": (.+?)(?:,? and \d+ more)?(?:\. .*|\.)?$"
UNSEEN = re.compile(f"these files have changed, but are not stored, because the job was not seen to write them{NAMES}")
OF_SETUP = re.compile(f"only the setup code has written these files, so they are not stored{NAMES}")
SECRET = re.compile(f"(?:may hold secrets, so they are not stored|were left out, and are not restored){NAMES}")
VERSION = re.compile(r"(?<=\w)\.(?:other|stored)-version(?:[-.]\d+)?\b")


class Ownership:
    """Whose each path of a trial is.

    Args:
        of_reference: the paths in the tree of the reference.
        of_others: the files that others have written.
        may_keep_versions: whether a disk was used again after a hard kill.
    """

    def __init__(self, of_reference: Collection[str], of_others: Collection[str], *, may_keep_versions: bool) -> None:
        files = {DATES.sub("TIME", name) for name in of_others}
        folders = {str(parent) for name in files for parent in Path(name).parents} - {"."}
        self._of_run = set(of_reference) - files
        self._of_others = (files | folders) - self._of_run
        self._may_keep_versions = may_keep_versions

    def tree_of_run(self, tree: dict[str, object], notes: Collection[str]) -> dict[str, object]:
        """The tree without the files of others, and without the further versions that a note names."""
        # The terminal shortens a long list, which seamark why shows in full.
        is_shortened = any(VERSION.search(note) and note.endswith(" more") for note in notes)
        said = DATES.sub("TIME", " ".join(notes))
        versions = {path for path in tree if self._is_allowed_version(path) and (is_shortened or path in said)}
        return {
            path: content
            for path, content in tree.items()
            if path not in versions and path not in self._of_others and ".git" not in Path(path).parts
        }

    def is_expected(self, note: str) -> bool:
        """Whether a note is one of those that a directory in use brings about, and names only what it should."""
        if found := UNSEEN.search(note):
            return self._of_others.issuperset(_names(found))
        if found := OF_SETUP.search(note):
            return self._of_run.issuperset(_names(found))
        if found := SECRET.search(note):
            return all(map(_is_secret, _names(found)))
        return self._is_allowed_version(note)

    def _is_allowed_version(self, text: str) -> bool:
        # The user edits the remarks between jobs, so they differ from the stored ones without a kill too.
        return bool(VERSION.search(text)) and (self._may_keep_versions or f"{REMARKS}." in text)


def is_about_ownership(note: str) -> bool:
    """Whether a note is about files that are not stored, or about their further versions."""
    return any(pattern.search(note) for pattern in (UNSEEN, OF_SETUP, SECRET, VERSION))


def _names(found: re.Match[str]) -> list[str]:
    return [str(Path(DATES.sub("TIME", name))) for name in re.split(", | and ", found[1])]


def _is_secret(name: str) -> bool:
    return name in made_up_secrets.DROPPED or Path(name).name in made_up_secrets.WRITTEN
