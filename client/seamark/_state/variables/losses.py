"""Tells a lost value that changes the training from one that may be harmless.

Libraries keep objects that no snapshot can hold, such as their last batch or a cached function, and make them again.
The verdict only names these. A value is a *known loss* if it is the script's own data, in one of its own places.
In between lies what *may change the training*. That is an obstacle, which chooses a replay but stops no job.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Sized
from typing import Any

from seamark._base.user_code import is_training_file, is_users_class, is_users_file
from seamark._state.variables import kinds
from seamark._state.variables.baseline import Baseline, Node, Path
from seamark._state.variables.watches import LongWatch


class Loss(enum.IntEnum):
    """What it means that a saved value can't be restored."""

    NONE = 0
    """It belongs to its process, like a thread."""
    UNCLEAR = 1
    """It may matter. For example, an edit has removed the variable that it refers to."""
    OPAQUE = 2
    """It is an object of a library. That counts as `DATA` in a container that collects such objects."""
    DATA = 3
    """It is data, which no code makes again."""

    @classmethod
    def of_left(cls, size: int | None, is_data: bool = False) -> Loss:
        """Returns the loss for the details of a value that the writer has left out."""
        if size is None:
            return cls.NONE
        return cls.DATA if is_data else cls.OPAQUE

    def in_collection(self) -> Loss:
        """Returns the loss of a container that outlives the steps, if one of its members has this loss."""
        return Loss.DATA if self is Loss.OPAQUE else self


class Missing(Exception):
    """Raised when a saved value can't be recreated and the new process has no value to use instead."""

    def __init__(self, loss: Loss = Loss.UNCLEAR) -> None:
        self.loss = loss


def is_scripts_own(baseline: Baseline, path: Path, counts: Callable[[str], bool] = is_users_file) -> bool:
    """Whether only the script's variables, containers and objects lead to ``path``.

    A data set does not count. What it holds is usually a cache, and the verdict compares its batches.
    ``counts`` returns whether a source file belongs to the script.
    """
    node = baseline.resolve(path[:-2])
    if node is None and len(path) > 3:
        return False
    if (itself := baseline.resolve(path)) and itself.is_data_set:
        return False
    while node and node.parent:
        if not _is_own_object(node, counts):
            return False
        node = node.parent
    return path[0] in ("objects", "classes") or counts(baseline.scopes.source_of(path[0])[0])


def may_change_training(baseline: Baseline, path: Path, *, is_history: bool) -> bool:
    """Whether an incomplete value matters that has changed in place, or that is too large.

    It does in the script and in the package that trains. Elsewhere it is taken for a cache unless it ``is_history``.
    A simulator begins new episodes anyway.
    """
    if is_scripts_own(baseline, path):
        return True
    node = baseline.resolve(path) or baseline.resolve(path[:-2])
    while node and not kinds.is_environment(type(node.get())):
        node = node.parent
    return node is None and (is_history or is_scripts_own(baseline, path, is_training_file))


def collects(baseline: Baseline, container: Any) -> bool:
    """Whether a container of the baseline is a history. A cache is a dict, or has a place for each item at once."""
    if not issubclass(type(container), list):
        return issubclass(type(container), deque)
    watch = baseline.watches.all.get(id(container))
    first = watch.first if isinstance(watch, LongWatch) else _first_items(baseline.node_of(container))
    return kinds.length(container, kinds.SEQUENCE) > len(first)


def _first_items(node: Node | None) -> Sized:
    holder = node and node.holders.get(kinds.SEQUENCE)
    return holder.first if holder else ()


def _is_own_object(node: Node, counts: Callable[[str], bool]) -> bool:
    thing: Any = node.get()
    kind = thing if isinstance(thing, type) else type(thing)
    return not node.is_data_set and (kinds.is_standard(kind) or is_users_class(kind, counts))
