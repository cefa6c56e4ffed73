"""Finds the mapped arrays, of those that no snapshot holds, to which a repeated step would add twice.

Most steps only assign to such an array, and a repeated one writes the same values again. An array *accumulates* if a
line reads a part and assigns to the same part, as ``counts[seen] += 1`` does, or if it is the operand of an in-place
operation. Changes through a tensor or a plain ``ndarray`` that shares the memory don't show.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections import deque
from typing import Any

from seamark._auto.record.events import Event, Note, RunRecord, only
from seamark._base.patching import before_call

ARRAY = "array "
"""Begins the name of the `Note` that says whether an array accumulates."""
MOST_READS = 8

_real_path = functools.lru_cache(os.path.realpath)


class MappedArrays:
    """Watches the ``numpy.memmap`` arrays that the snapshots lack."""

    def __init__(self, record: RunRecord, events: list[Event]) -> None:
        self._record = record
        self._accumulates = {
            record.absolute(note.name.removeprefix(ARRAY)): bool(note.value)
            for note in only(Note, events)
            if note.name.startswith(ARRAY)
        }
        self._watched: dict[str, str] = {}
        """The arrays that have not accumulated since the last call of `watch`, by their real paths."""
        self._reads = deque[tuple[tuple[int, ...], object]](maxlen=MOST_READS)
        """The array, the line and the index of each read since the last assignment."""
        self._has_hooks = False

    def has(self, path: str) -> bool:
        """Whether any attempt has called `watch` for a file."""
        return path in self._accumulates

    def accumulates(self, path: str) -> bool:
        """Whether a step of any attempt has added to an array. The file's time then shows its last such step."""
        return self._accumulates.get(path, False)

    def watch(self, path: str) -> None:
        """Notices the next step that adds to an array. Call it at each snapshot, and when one is restored."""
        self._watched[_real_path(path)] = path
        if not self.has(path):
            self._note(path, accumulates=False)
        if not self._has_hooks and (numpy := sys.modules.get("numpy")):
            self._has_hooks = True
            before_call(numpy.memmap, "__getitem__", self._before_read)
            before_call(numpy.memmap, "__setitem__", self._before_assignment)
            before_call(numpy.memmap, "__array_wrap__", self._after_operation)

    def _before_read(self, array: Any, index: object) -> None:
        if self._is_watched(array):
            self._reads.append((_place_of_access(array), index))

    def _before_assignment(self, array: Any, index: object, _: object) -> None:
        if self._is_watched(array):
            place = _place_of_access(array)
            if any(each == place and _is_same_index(read, index) for each, read in self._reads.copy()):
                self._note_accumulation(array)
            self._reads.clear()

    def _after_operation(self, array: Any, result: object, context: Any = None, *_: object, **__: object) -> None:
        if result is array and context and self._is_watched(array):
            function, operands, *_rest = context
            if any(each is array for each in operands[: function.nin]):
                self._note_accumulation(array)

    def _is_watched(self, array: Any) -> bool:
        name = getattr(array, "filename", None)
        return name is not None and array.mode in ("r+", "w+") and _real_path(name) in self._watched

    def _note_accumulation(self, array: Any) -> None:
        if path := self._watched.pop(_real_path(array.filename), None):
            if not self.accumulates(path):
                self._note(path, accumulates=True)
            with contextlib.suppress(OSError):
                # A write to a mapping need not change the file's time.
                os.utime(path, (time.time(), time.time()))

    def _note(self, path: str, *, accumulates: bool) -> None:
        self._accumulates[path] = accumulates
        self._record.add(Note(ARRAY + self._record.portable(path), accumulates))


def _place_of_access(array: object) -> tuple[int, ...]:
    """Identifies an array and the line that indexes it. Call it directly from a hook."""
    caller = sys._getframe(3)
    return id(array), id(caller.f_code), caller.f_lineno


def _is_same_index(one: object, other: object) -> bool:
    # The == of arrays and tensors gives no bool.
    return one is other or repr(one) == repr(other)
