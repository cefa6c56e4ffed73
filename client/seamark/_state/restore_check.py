"""Verifies a restore by capturing the state again and comparing it with the snapshot.

This detects objects whose ``load_state_dict`` drops or changes something, and variables that were not restored. Large
tensors are only sampled. State that the snapshot does not contain can't be checked.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.variables.baseline import MISSING, Path
from seamark._state.variables.kinds import ATTRIBUTES, SCALARS, SLOTS
from seamark._state.variables.nodes import column_in


def is_restored(saved: Any, now: Any) -> bool:
    """Whether the plain state ``now`` contains all values of ``saved``. It may have extra keys, as after an upgrade."""
    if isinstance(saved, torch.Tensor) and isinstance(now, torch.Tensor):
        # A training may continue in another precision.
        return saved.shape == now.shape and (saved.dtype != now.dtype or digest_of_batch(saved) == digest_of_batch(now))
    if isinstance(saved, Mapping) and isinstance(now, Mapping):
        return all(is_restored(value, now.get(key)) for key, value in saved.items())
    if isinstance(saved, list | tuple) and isinstance(now, list | tuple):
        return len(saved) == len(now) and all(map(is_restored, saved, now))
    return type(saved) in SCALARS and type(now) in SCALARS and (saved == now or repr(saved) == repr(now))


class VariableComparison:
    """Compares two results of ``VariableWriter``, whose nodes have different numbers."""

    def __init__(self, saved: Mapping[str, Any], now: Mapping[str, Any]) -> None:
        self._saved, self._now = saved, now
        self._compared: set[tuple[int, int]] = set()

    def differences(self) -> Iterator[Path]:
        """The paths of the variables, attributes and items that have other values now."""
        # An attribute and the list that it had at first have the same path.
        changed = {(path, is_whole): values for path, is_whole, values in _changes(self._now)}
        for path, is_whole, values in _changes(self._saved):
            if (path, is_whole) in changed and not self._same_values(values, changed[path, is_whole]):
                yield path
        present = dict(self._now["data"])
        yield from (
            path for path, node in self._saved["data"] if not self._same_node(node, present.get(path, ("left",)))
        )

    def _same_values(self, saved: list[Any], now: list[Any]) -> bool:
        if saved and all(value == ("left", None) for value in saved):
            return True
        # The packs of a column depend on the order in which the writer has met the objects.
        if column_in(self._saved["nodes"], saved) or column_in(self._now["nodes"], now):
            return _length(saved, self._saved) == _length(now, self._now)
        return len(saved) == len(now) and all(map(self._same_value, saved, now))

    def _same_value(self, saved: Any, now: Any) -> bool:
        first, second = _node(saved, self._saved), _node(now, self._now)
        if first is not saved and second is not now:
            if (saved[1], now[1]) in self._compared:
                return True
            self._compared.add((saved[1], now[1]))
        return self._same_node(first, second)

    def _same_node(self, saved: Any, now: Any) -> bool:
        words = {node[0] if type(node) is tuple else None for node in (saved, now)}
        # What a snapshot leaves out is named elsewhere, and an iterator compares its batches.
        if words & {"left", "iterator", "member", "read", "weak"} or words in ({"old"}, {"alias"}):
            return True
        # A function is restored as the very object that its module has, which an earlier loop may have defined.
        if words == {"object", "old"} and saved[0] == "object" and "__closure__" in saved[2].get(SLOTS, [()])[0]:
            return True
        if words in ({"tensor"}, {"array"}, {"order"}):
            return is_restored(self._saved["tensors"][saved[1]], self._now["tensors"][now[1]])
        if words in ({"no_grad"}, {"subclass"}, {"table"}):
            return self._same_value(saved[1], now[1])
        if words == {"wrapper"}:
            return bool(saved[1] == now[1]) and self._same_values(saved[2], now[2])
        if words == {"objects"}:
            return self._same_values([saved[2]], [now[2]])
        if words == {"members"}:
            return self._same_values(saved[2], now[2])
        if words != {"object"}:
            return is_restored(saved, now)
        if saved[1] != now[1] or saved[1][1] in ("set", "frozenset"):
            return bool(saved[1] == now[1])
        return all(self._same_part(part, found, now[2].get(part, ([], []))) for part, found in saved[2].items())

    def _same_part(self, part: str, saved: Any, now: Any) -> bool:
        if part not in (ATTRIBUTES, SLOTS):
            return self._same_values(saved[1], now[1])
        present = dict(zip(*now, strict=True))
        return all(self._same_value(value, present.get(key, MISSING)) for key, value in zip(*saved, strict=True))


def _node(value: Any, written: Mapping[str, Any]) -> Any:
    return written["nodes"][value[1]] if type(value) is tuple and value[0] == "new" else value


def _length(values: list[Any], written: Mapping[str, Any]) -> int:
    column = column_in(written["nodes"], values)
    return int(written["nodes"][column[1]][1]) if column else len(values)


def _changes(written: Mapping[str, Any]) -> Iterator[tuple[Path, bool, list[Any]]]:
    for path, part, keys, values, removed in written["changes"]:
        if removed is None:
            yield path, True, values
        else:
            yield from (((*path, part, key), False, [value]) for key, value in zip(keys, values, strict=True))
