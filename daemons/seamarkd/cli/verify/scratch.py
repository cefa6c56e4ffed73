"""The scratch directory of ``seamark verify``: the user's files as links, without the outputs of the script.

It has the whole path of the working directory, so that ``../data`` leads to the data too.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from seamark.verifying.guard import is_within


class Scratch:
    """Makes ``root`` look like ``/`` from the working directory ``cwd``.

    Args:
        outputs: each run begins without these files, and with these directories empty.
        inputs: they stay, also within an output.
        script: it is copied, so that the paths which it derives from its own are in ``root`` too.
    """

    def __init__(
        self, root: Path, cwd: Path, outputs: Collection[Path], inputs: Collection[Path], script: Path | None
    ) -> None:
        self.root = root
        self.cwd = cwd
        self.outputs = set(outputs)
        self._script = script
        self._inputs = {*inputs, *([script] if script else [])}

    def inside(self, path: Path) -> Path:
        """The place of a path of the user."""
        return self.root / path.relative_to("/")

    def build(self) -> None:
        """Makes the directories on the way to each output and input, and links all else that is in them."""
        for directory in sorted(self._opened()):
            self.inside(directory).mkdir(parents=True, exist_ok=True)
        if self._script:
            shutil.copy(self._script, self.inside(self._script), follow_symlinks=False)
        for path in (*(entry for directory in self._opened() for entry in _entries(directory)), *self._inputs):
            is_hidden = is_within(path, self.outputs) and not is_within(path, self._inputs)
            if not is_hidden and os.path.lexists(path) and not os.path.lexists(self.inside(path)):
                self.inside(path).symlink_to(path)

    def _opened(self) -> set[Path]:
        """The directories that are real ones in the scratch directory, not links."""
        ways = {parent for path in (*self.outputs, *self._inputs) for parent in path.parents}
        return {*ways, self.cwd, *self.cwd.parents, *filter(Path.is_dir, self.outputs)}

    def output_for(self, written: str) -> set[Path]:
        """What to leave out so that the script can write to this path; empty if that does not help.

        This is the path's directory, where the script may also look for a checkpoint. In a directory that has to stay,
        such as the working directory, it is the path and those that differ from it by a number.
        """
        # The script may have resolved a link.
        if not is_within(written, [self.root, self.cwd]):
            return set()
        path = Path(written.removeprefix(str(self.root)))
        directory = next(parent for parent in (path, *path.parents) if parent.is_dir())
        found = _alike(path) if directory in self._opened() else {directory}
        return {entry for entry in found - self.outputs if not is_within(entry, self._inputs)}

    def overlooked(self) -> set[Path]:
        """Files of the user that are named as those which the last run has written beside them."""
        opened = self._opened()
        made = (
            directory / path.name
            for directory in opened
            for path in _entries(self.inside(directory))
            if not path.is_symlink() and directory / path.name not in {*opened, self._script}
        )
        found = {entry for path in made for entry in _alike(path)}
        return {entry for entry in found - opened if not is_within(entry, self.outputs | self._inputs)}


def _alike(path: Path) -> set[Path]:
    """The entries beside a path whose names differ from its name only in numbers."""
    pattern = re.sub(r"\d+", "0", path.name)
    return {entry for entry in _entries(path.parent) if re.sub(r"\d+", "0", entry.name) == pattern}


def _entries(directory: Path) -> list[Path]:
    with suppress(OSError):
        return list(directory.iterdir())
    return []
