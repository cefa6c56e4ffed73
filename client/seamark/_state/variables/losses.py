"""Tells a lost value that changes the training from one that may be harmless.

Libraries keep objects that no snapshot can hold, such as their last batch or a cached function, and make them again.
The verdict only names these. A value is a *known loss* if it is the script's own data, in one of its own places.
"""

from __future__ import annotations

import enum
from typing import Any

from seamark._base.user_code import is_users_class, is_users_file
from seamark._state.variables import kinds
from seamark._state.variables.baseline import Baseline, Node, Path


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


def is_scripts_own(baseline: Baseline, path: Path) -> bool:
    """Whether only the script's variables, containers and objects lead to ``path``.

    A data set does not count. What it holds is usually a cache, and the verdict compares its batches.
    """
    node = baseline.resolve(path[:-2])
    if node is None and len(path) > 3:
        return False
    if (itself := baseline.resolve(path)) and itself.is_data_set:
        return False
    while node and node.parent:
        if not _is_own_object(node):
            return False
        node = node.parent
    return path[0] in ("objects", "classes") or is_users_file(baseline.scopes.source_of(path[0])[0])


def _is_own_object(node: Node) -> bool:
    thing: Any = node.get()
    kind = thing if isinstance(thing, type) else type(thing)
    return not node.is_data_set and (kinds.is_standard(kind) or is_users_class(kind, is_users_file))
