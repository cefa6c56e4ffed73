"""Keeps a rank's latest positions in its host's memory, where a new process finds them."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from seamark._state.schema import Position
from seamark._worker.host.host_memory import HostMemory

LARGE_BYTES = 64 << 10
"""The size above which a part of a pass is stored apart, and only when it changes."""

ByStep = dict[int, list[Position]]
"""By step, the position of each loader at its start."""


class StoredPositions:
    """The positions of one rank. They are written at each step, but a pass's large beginning is written only once."""

    def __init__(self, memory: HostMemory, rank: int) -> None:
        self._area = memory.area(f"positions {rank}")
        self._large_area = memory.area(f"passes {rank}")
        header = self._large_area.read_header()
        self._large: dict[_Key, bytes] = pickle.loads(header) if header else {}
        """The large parts to which the stored positions refer."""

    def read(self) -> ByStep:
        """Returns the positions that were written last."""
        header = self._area.read_header()
        stored = pickle.loads(header) if header else {}
        return _converted(stored, lambda part: self._large[part] if type(part) is _Key else part)

    def write(self, positions: ByStep) -> None:
        """Replaces the positions. Raises an OSError if the host is out of memory."""
        large: dict[_Key, bytes] = {}

        def set_aside(part: Any) -> Any:
            if type(part) is not bytes or len(part) <= LARGE_BYTES:
                return part
            # Python computes the hash of a bytes object only once.
            key = _Key(hash(part))
            large[key] = part
            return key

        header = pickle.dumps(_converted(positions, set_aside))
        if large.keys() - self._large.keys():
            # After a kill between the two writes, the earlier positions need their parts.
            self._large_area.write_header(pickle.dumps(self._large | large))
        self._area.write_header(header)
        self._large = large


class _Key(int):
    """Stands for a large part of a pass."""


def _converted(positions: ByStep, convert: Callable[[Any], Any]) -> ByStep:
    """Returns ``positions`` with ``convert`` applied to each part of their passes."""

    def of_position(position: Position) -> Position:
        if not position.passes:
            return position
        count, saved = position.passes
        passes = {number: {name: convert(part) for name, part in each.items()} for number, each in saved.items()}
        return position._replace(passes=(count, passes))

    return {step: list(map(of_position, of_step)) for step, of_step in positions.items()}
