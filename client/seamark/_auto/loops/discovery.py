"""Decides from their earlier executions which loops of a script are worth tracking. This module is pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from seamark._auto.loops.rewriting import Site

TRIES = 3
"""The number of executions without an update after which a loop is cold (untracked), until an optimizer steps in it."""
SINGLE_ITERATIONS = 16
"""The number of consecutive one-iteration executions after which an inner loop counts as part of its parent's step."""


class Discovery:
    """What is known about each loop site, by the site's name.

    Args:
        cold: the sites that run without tracking. Instrumented code reads this set, so it is changed in place.
        sites: all instrumented sites.
    """

    def __init__(self, cold: set[str], sites: Mapping[str, Site]) -> None:
        self.cold, self._sites = cold, sites
        self._training: set[str] = set()
        self._parts_of_steps: set[str] = set()
        self._most_ended = Counter[str]()
        self._without_update, self._single_iterations = Counter[str](), Counter[str]()

    def may_train(self, name: str) -> bool:
        """Returns whether a loop has trained before, or has never ended without an update."""
        return name in self._training or not self._without_update[name]

    def training_sites(self) -> list[Site]:
        """Returns the loops that have trained."""
        return [self._sites[name] for name in self._training & self._sites.keys()]

    def note_training(self, names: Iterable[str]) -> None:
        """Records that these loops train, so that they are tracked from now on."""
        self._training.update(names := set(names))
        self.cold -= names

    def note_inner_loop(self, name: str, ended: int) -> None:
        """Records that an iteration of the loop ``name`` has trained in an inner loop after ``ended`` others."""
        self._most_ended[name] = max(self._most_ended[name], ended)

    def expects_inner_loop(self, name: str, ended: int) -> bool:
        """Returns whether an iteration of the loop ``name`` has ever gone on training after ``ended`` inner loops."""
        return ended <= self._most_ended[name]

    def note_no_update(self, name: str) -> None:
        """Records an execution in which no optimizer has stepped."""
        self._without_update[name] += 1
        if self._without_update[name] >= TRIES and name not in self._training:
            self.cold.add(name)

    def note_part_of_step(self, name: str) -> None:
        """Records that a loop only applies the updates of one step, as a loop over optimizers does. It stays cold."""
        self._parts_of_steps.add(name)
        self.cold.add(name)

    def note_length(self, name: str, iterations: int) -> bool:
        """Records the length of an innermost training loop. Returns whether it now counts as part of a step.

        An inner loop that always has one iteration is common in off-policy reinforcement learning.
        """
        self._single_iterations[name] = self._single_iterations[name] + 1 if iterations == 1 else 0
        if is_part := self._single_iterations[name] >= SINGLE_ITERATIONS:
            self.note_part_of_step(name)
        return is_part

    def cold_sites_around(self, stack: Iterable[tuple[str, int]]) -> set[str]:
        """Returns the cold loops that may train and that contain one of the lines in ``stack``, given with its file."""
        places, cold = (
            list(stack),
            (self._sites[name] for name in (self.cold - self._parts_of_steps) & self._sites.keys()),
        )
        return {site.name for site in cold if any(file == site.file and line in site.lines for file, line in places)}
