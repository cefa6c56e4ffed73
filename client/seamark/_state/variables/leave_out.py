"""Applies ``SEAMARK_LEAVE_OUT``, which names variables that are neither saved nor restored."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from seamark._base.job_settings import LEAVE_OUT
from seamark._state.variables.baseline import Baseline, Path, shown
from seamark._state.variables.kinds import SEQUENCE
from seamark._state.variables.nodes import reachable
from seamark._torch.group import own_rank
from seamark._worker.connection.notices import some, tell_user

REASON = f"left out by {LEAVE_OUT}"


class LeaveOutSetting:
    """The variables that the user has excluded. A name also covers the attributes and items below it.

    Attributes:
        names: the names in the setting, as `shown` writes them.
        used: those that have covered something in this process.
    """

    def __init__(self, setting: str) -> None:
        self.names = tuple(dict.fromkeys(filter(None, map(str.strip, setting.split(",")))))
        self.used: set[str] = set()
        self._is_checked = not self.names

    def add(self, names: Iterable[str]) -> None:
        """Leaves out further variables in this process."""
        self.names = tuple(dict.fromkeys((*self.names, *names)))

    def covers(self, name: str) -> bool:
        """Whether the variable, attribute or item ``name`` is left out."""
        found = [own for own in self.names if _is_within(name, own)]
        self.used.update(found)
        return bool(found)

    def covers_path(self, path: Path) -> bool:
        """Like `covers`, for a path of the baseline."""
        return bool(self.names) and self.covers(shown(path))

    def leads_to_one(self, path: Path) -> bool:
        """Whether something at or below ``path`` is left out."""
        name = shown(path)
        return not name or any(_is_within(own, name) for own in self.names)

    def removed_from(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Returns a result of ``VariableWriter`` without what is left out. Its key "left_out" has those names."""
        return _Removal(self, saved).result() if self.names else dict(saved)

    def name_unused(self, baseline: Baseline, weights: Iterable[int]) -> None:
        """Warns once about names that match no variable. ``weights`` has the ids of what is saved in any case."""
        if self._is_checked:
            return
        self._is_checked, always_saved = True, set(weights)
        for holder in baseline.holders():
            if self.leads_to_one(holder.node.path):
                for key in holder.first:
                    if type(key) in (str, int) and id(holder.first_value(key)) not in always_saved:
                        self.covers_path((*holder.node.path, holder.part, key))
        for variables in baseline.variables(also_unused=True).values():
            self.used.update(variables.keys() & self.names)
        # Other ranks often lack the variables of logging and evaluation.
        if (unused := tuple(name for name in self.names if name not in self.used)) and own_rank() == 0:
            tell_user(
                f"{LEAVE_OUT} names {some(unused, ', ')}, but the loop has no such variable so far. Write each name "
                "as Seamark's messages do. Parameters, buffers and the state of optimizers can't be left out",
                unused,
            )


def left_out() -> LeaveOutSetting:
    """Returns what the setting leaves out in this process."""
    return _parsed(LEAVE_OUT.read())


_parsed = functools.cache(LeaveOutSetting)


def _is_within(name: str, outer: str) -> bool:
    return name == outer or name.startswith((f"{outer}.", f"{outer}["))


class _Removal:
    """Removes variables from one result of ``VariableWriter``, which stays unchanged."""

    def __init__(self, left: LeaveOutSetting, saved: Mapping[str, Any]) -> None:
        self._left, self._saved, self._nodes = left, saved, list(saved["nodes"])
        self._removed: set[str] = set(saved.get("left_out", ()))
        self._entered: set[int] = set()

    def result(self) -> dict[str, Any]:
        saved, tensors = self._saved, dict(self._saved["tensors"])
        changes = list(self._changes(saved["changes"]))
        data = [(path, node) for path, node in saved["data"] if self._keeps(path)]
        # A tensor that only a removed variable has must not take space, or count as a lost weight.
        needed = reachable(self._nodes, [[change[2:4] for change in changes], [node for _, node in data]])
        nodes = [node if number in needed else ("left", None) for number, node in enumerate(self._nodes)]
        of_data = (node for node in (*nodes, *(node for _, node in data)) if node[0] in ("tensor", "array", "order"))
        found = {"changes": changes, "data": data, "nodes": nodes, "tensors": {n[1]: tensors[n[1]] for n in of_data}}
        if "initial" in saved:
            found["initial"] = list(self._changes(saved["initial"]))
        return {**saved, **found, "left_out": sorted(self._removed)}

    def _keeps(self, path: Path) -> bool:
        if is_left_out := self._left.covers_path(path):
            self._removed.update(name for name in self._left.names if _is_within(shown(path), name))
        return not is_left_out

    def _changes(self, changes: Iterable[tuple[Any, ...]]) -> Iterator[tuple[Any, ...]]:
        for path, part, keys, values, removed in changes:
            if self._keeps(path):
                kept = removed and [key for key in removed if self._keeps((*path, part, key))]
                yield path, part, *self._part(path, part, keys, values), kept

    def _part(self, path: Path, part: str, keys: list[Any] | None, values: list[Any]) -> tuple[Any, list[Any]]:
        if not self._left.leads_to_one(path):
            return keys, values
        pairs = list(enumerate(values) if keys is None else zip(keys, values, strict=True))
        if part != SEQUENCE:
            pairs = [(key, value) for key, value in pairs if type(key) is tuple or self._keeps((*path, part, key))]
        for key, value in pairs:
            if type(key) is not tuple and type(value) is tuple and value[0] == "new":
                self._enter((*path, part, key), value[1])
        return None if keys is None else [key for key, _ in pairs], [value for _, value in pairs]

    def _enter(self, path: Path, number: int) -> None:
        if self._nodes[number][0] == "object" and number not in self._entered and self._left.leads_to_one(path):
            self._entered.add(number)
            word, name, parts, detail = self._nodes[number]
            self._nodes[number] = word, name, {part: self._part(path, part, *parts[part]) for part in parts}, detail
