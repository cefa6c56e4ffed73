"""Gives an output one name in all of the script's variables.

A restarted script that names a folder after the time gets a symlink to the first folder. But restored values have the
first name, and code that compares paths, as a trainer does to spare its best checkpoint, would take them for two files.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import sys
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from pathlib import PosixPath
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

from seamark._auto.record import names
from seamark._base.user_code import is_users_class, is_users_function, is_users_module
from seamark._state.variables.scopes import Scopes

MOST_OBJECTS = 50_000
MOST_ITEMS = 1_000
"""A larger container holds data, and no names of outputs."""
SHORTEST_NAME = 6
"""A shorter name, such as the 3 of ``runs/3``, counts only as a part of its whole path."""
NOT_THE_SCRIPTS = ("seamark", "wandb", "mlflow", "logging", "os", "threading")
"""The packages whose objects keep the names that they have."""


class Renaming:
    """Replaces the names of outputs in texts and paths.

    Args:
        renamed: maps absolute paths to their other names.
        kept: the texts that stay as they are.

    Attributes:
        seen: the texts with a slash that it has been given.
    """

    def __init__(self, renamed: Mapping[str, str], kept: Collection[str] = ()) -> None:
        self._renamed = renamed
        self._kept = kept
        self.seen: set[str] = set()
        self._parts: dict[str, str] = {}
        self._ids: dict[str, str] = {}
        for old, new in renamed.items():
            common = os.path.commonpath([old, new])
            old_part, new_part = (os.path.relpath(each, common) for each in (old, new))
            if len(old_part) >= SHORTEST_NAME:
                self._parts[old_part] = new_part
            old_ids, new_ids = (names.ID.findall(each) for each in (old_part, new_part))
            if len(old_ids) == len(new_ids):
                self._ids.update(zip(old_ids, new_ids, strict=True))
        self._last_names = set(map(os.path.basename, renamed))

    def of(self, value: Any) -> Any:
        """Returns ``value`` with the other names, or the very same object if it has none to replace."""
        if type(value) is tuple and len(value) <= MOST_ITEMS:
            items = tuple(map(self.of, value))
            return value if all(new is old for new, old in zip(items, value, strict=True)) else items
        if type(value) not in (str, PosixPath):
            return value
        text = self._of_text(str(value))
        return value if text == str(value) else type(value)(text)

    def _of_text(self, text: str) -> str:
        if "/" in text:
            self.seen.add(text)
        if text in self._kept:
            return text
        if text in self._ids:
            return self._ids[text]
        # A word such as "out", or a number, may mean anything.
        is_path = "/" in text or (any(map(str.isdecimal, text)) and not text.isdecimal())
        if not is_path or "\0" in text or self._last_names.isdisjoint(text.split("/")):
            return text
        path = os.path.abspath(text)
        for old, new in self._renamed.items():
            if names.is_below(path, old):
                other = new + path.removeprefix(old) + "/" * text.endswith("/")
                part = os.path.relpath(old, common := os.path.commonpath([old, new]))
                # The script may compare the text with others that it spells in the same way.
                alike = _with_part(text, part, os.path.relpath(new, common))
                return alike if os.path.abspath(alike) == os.path.abspath(other) else other
        # Another path that exists is an input, or a folder that only this job has.
        if not os.path.lexists(text):
            for old_part, new_part in self._parts.items():
                text = _with_part(text, old_part, new_part)
        return text


def _with_part(text: str, old: str, new: str) -> str:
    return re.sub(rf"(?<![^/]){re.escape(old)}(?![^/])", lambda _: new, text, count=1)


def rename_in_script(renamed: Mapping[str, str], holders: Iterable[object] = (), kept: Collection[str] = ()) -> None:
    """Applies a `Renaming` to the script's variables, to ``holders``, and to the objects that these reach."""
    if renamed:
        _apply(Renaming(renamed, kept), holders)


def paths_in_script(holders: Iterable[object] = ()) -> set[str]:
    """Returns the texts that `rename_in_script` would reach now, and that may be paths."""
    _apply(renaming := Renaming({}), holders)
    return renaming.seen


def _apply(renaming: Renaming, holders: Iterable[object]) -> None:
    scopes = Scopes()
    waiting = deque(holders)
    for scope, variables in scopes.read(also_unused=True).items():
        values = {name: renaming.of(value) for name, value in variables.items()}
        if changed := {name: value for name, value in values.items() if value is not variables[name]}:
            scopes.assign(scope, changed)
        waiting.extend(values.values())
    waiting.extend(filter(is_users_module, filter(_is_module, list(sys.modules.values()))))
    # The objects are kept, so that no other one gets the id of one of them.
    seen: dict[int, object] = {id(sys.argv): sys.argv, id(sys.modules): sys.modules}
    while waiting and len(seen) < MOST_OBJECTS:
        thing = waiting.popleft()
        if id(thing) not in seen and type(thing) not in (str, int, float, bool):
            seen[id(thing)] = thing
            # Another thread may change a container meanwhile, and a class may refuse an attribute.
            with contextlib.suppress(RuntimeError, TypeError, AttributeError, ValueError):
                waiting.extend(_rename_in(thing, renaming))


def _is_module(thing: object) -> bool:
    return type(thing) is ModuleType


def _rename_in(thing: Any, renaming: Renaming) -> list[Any]:
    """Replaces the names that ``thing`` holds itself, and returns the objects in it. It runs no code of the script."""
    kind = type(thing)
    if str(kind.__module__).partition(".")[0] in NOT_THE_SCRIPTS:
        return []
    if issubclass(kind, dict):
        return [*_rename_in_dict(thing, renaming), *_attributes_of(thing)]
    if kind in (list, deque, tuple) and len(thing) <= MOST_ITEMS:
        for number, item in enumerate(list(thing) if kind is not tuple else ()):
            if (other := renaming.of(item)) is not item:
                thing[number] = other
        return list(thing)
    if kind is CellType:
        if (other := renaming.of(thing.cell_contents)) is not thing.cell_contents:
            thing.cell_contents = other
        return [thing.cell_contents]
    if kind is FunctionType:
        return list(thing.__closure__ or ()) if is_users_function(thing) else []
    if kind is MethodType:
        return [thing.__self__]
    if kind is functools.partial:
        return [thing.func, thing.args, thing.keywords]
    if issubclass(kind, type):
        return _rename_in_class(thing, renaming) if is_users_class(thing) else []
    if issubclass(kind, ModuleType):
        return [vars(thing)] if _is_module(thing) and is_users_module(thing) else []
    return _attributes_of(thing)


def _attributes_of(thing: object) -> list[Any]:
    with contextlib.suppress(AttributeError):
        return [object.__getattribute__(thing, "__dict__")]
    return []


def _rename_in_dict(thing: dict[Any, Any], renaming: Renaming) -> list[Any]:
    items = list(itertools.islice(dict.items(thing), MOST_ITEMS))
    for key, value in items:
        if (other := renaming.of(value)) is not value:
            dict.__setitem__(thing, key, other)
    # Lightning keeps the scores of its checkpoints by their paths. The order of the keys stays.
    if type(thing) is dict and any(renaming.of(key) is not key for key, _ in items):
        renamed = {renaming.of(key): value for key, value in thing.items()}
        thing.clear()
        thing.update(renamed)
    return [value for key, value in items if type(key) is not str or not key.startswith("__")]


def _rename_in_class(kind: type, renaming: Renaming) -> list[Any]:
    values = {name: value for name, value in vars(kind).items() if not name.startswith("__")}
    for name, value in values.items():
        if (other := renaming.of(value)) is not value:
            setattr(kind, name, other)
    return list(values.values())
