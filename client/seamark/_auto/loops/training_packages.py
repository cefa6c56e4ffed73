"""Decides which installed packages are treated as the script's code."""

from __future__ import annotations

from collections.abc import Sequence

from seamark._auto.loops.level import Level
from seamark._base.user_code import TRAINING_PACKAGES, package_of
from seamark._state.variables import kinds


class TrainingPackages:
    """A package counts as the script's code while its loop may train, and for good once it has trained."""

    def __init__(self) -> None:
        self._trained: set[str] = set()

    def update(self, levels: Sequence[Level]) -> None:
        """Sets ``TRAINING_PACKAGES`` for the loops that are running or about to begin."""
        self._trained |= {package_of(level.site.file) for level in levels if level.trains}
        packages = {*self._trained, *(package_of(level.site.file) for level in levels)} - {""}
        if packages != TRAINING_PACKAGES:
            TRAINING_PACKAGES.symmetric_difference_update(packages ^ TRAINING_PACKAGES)
            kinds.sort_again()
