"""Collects the objects that a resume has not restored, or may not have, for the verdict on that resume."""

from __future__ import annotations

from collections.abc import Iterable

from seamark._worker.connection.notices import log_only

MOST_SUSPECTS = 32


class Suspects:
    """The names of this process's objects that may explain why a resumed run differs.

    Attributes:
        possible: objects that a snapshot may not cover. They are stored in the trace, so a later process knows them.
            The terminal names them unless the verdict is "identical".
        lost: objects that the latest restore is known to have left without their saved values. Any verdict names them.
        simulators: environments whose state is in compiled code or another process. They are stored in the trace too.
        unseeded: the loaders and calls that have drawn without a seed since the latest restore.
        is_other_machine: whether the state is from a machine that may compute a batch with other last bits.
        has_other_frozen: whether the latest restore has accepted other values of a frozen tensor.
    """

    def __init__(self) -> None:
        self.possible: tuple[str, ...] = ()
        self.lost: tuple[str, ...] = ()
        self.simulators: tuple[str, ...] = ()
        self.unseeded: tuple[str, ...] = ()
        self.is_other_machine = False
        self.has_other_frozen = False

    def forget_restore(self) -> None:
        """Drops what the latest restore has found, before another one begins."""
        self.lost = self.unseeded = ()
        self.is_other_machine = False
        self.has_other_frozen = False

    def add_possible(self, names: Iterable[str], reason: str) -> None:
        """Adds objects that may matter, before or after a failure. Only the log gets the ``reason``."""
        self.possible = _with(self.possible, names, reason)

    def add_untested(self, features: Iterable[str]) -> None:
        """Adds the features of a framework that the training uses, and with which Seamark is not tested."""
        names = (f"{feature} (not tested)" for feature in features)
        self.add_possible(names, "check this script with seamark run --drill, or with seamark verify")

    def add_lost(self, names: Iterable[str], reason: str) -> None:
        """Adds objects that the restore in progress has lost. Only the log gets the ``reason``."""
        self.lost = _with(self.lost, names, reason)

    def add_simulators(self, names: Iterable[str]) -> None:
        """Adds variables that hold a native simulator, before or after a failure."""
        self.simulators = _with(self.simulators, names, "after a failure, this simulator begins new episodes")

    def add_unseeded(self, source: str) -> None:
        """Adds a loader or a call whose random numbers no run repeats."""
        self.unseeded = _with(self.unseeded, [source], "it draws without a seed, so no resume can be identical")


def _with(known: tuple[str, ...], names: Iterable[str], reason: str) -> tuple[str, ...]:
    new = [name for name in dict.fromkeys(names) if name not in known][: MOST_SUSPECTS - len(known)]
    if new:
        log_only(f"{', '.join(new)}: {reason}")
    return (*known, *new)


SUSPECTS = Suspects()
