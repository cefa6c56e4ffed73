"""The scratch directory of ``seamark verify``, which symlinks the user's files except for the script's outputs.

It mirrors the full path of the working directory, so that paths such as ``../data`` still resolve.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from seamark._verifying.guard import is_within


class Scratch:
    """A directory tree under ``root`` that mirrors ``/`` as seen from the working directory ``cwd``.

    Args:
        outputs: each run begins without these files, and with these directories empty.
        inputs: paths that stay visible, even inside an output directory.
        script: the script, which is copied so that paths derived from ``__file__`` are in ``root`` too.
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
        """Maps an absolute path to its counterpart in the scratch directory."""
        return self.root / path.relative_to("/")

    def build(self) -> None:
        """Creates the parent directories of all outputs and inputs, and symlinks their entries except the outputs."""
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
        """Returns the paths to hide so that the script can write to ``written``, or an empty set if none would help.

        Usually this is the parent directory, where the script may also look for a checkpoint. If that directory must
        stay visible, like the working directory, it is the path itself and any siblings whose names differ only in
        numbers.
        """
        # The script may have resolved a link.
        if not is_within(written, [self.root, self.cwd]):
            return set()
        path = Path(written.removeprefix(str(self.root)))
        directory = next(parent for parent in (path, *path.parents) if parent.is_dir())
        found = _alike(path) if directory in self._opened() else {directory}
        return {entry for entry in found - self.outputs if not is_within(entry, self._inputs)}

    def overlooked(self) -> set[Path]:
        """Returns user files whose names match, apart from numbers, files that the last run wrote next to them."""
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
