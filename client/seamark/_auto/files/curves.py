"""What a snapshot keeps of a W&B run, so that a resume can send the server what it lacks. This module is pure.

W&B uploads its rows every 15 s, buffers a row until its step is over, and resets the minimum of a metric in each new
process. All values are JSON texts, as in W&B's own messages.
"""

from __future__ import annotations

import bisect
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

KEPT_SECONDS = 60.0
"""For how long a row is kept after it was handed to W&B, which is four of its intervals."""
LEAST_BYTES = 256 << 10
"""Older rows are kept up to this size, because the server may have been out of reach."""
MOST_BYTES = 4 << 20


class CurveRow(msgspec.Struct, array_like=True):
    """The values of one step. ``sent_at`` is when W&B got them, and infinite before."""

    step: int
    values: dict[str, str]
    sent_at: float = math.inf

    @property
    def size(self) -> int:
        """The length of its texts."""
        return sum(map(len, self.values)) + sum(map(len, self.values.values()))


class MetricRule(msgspec.Struct):
    """What ``define_metric`` has said about a metric.

    Attributes:
        summary: maps each name in the metric's summary, such as "best", to an attribute of `MetricTotals`.
        has_summary: False if the summary leaves the metric out.
        axis: the metric against which it is plotted.
        adds_axis: whether a row with the metric gets the latest value of ``axis``.
    """

    summary: dict[str, str] = {}
    has_summary: bool = True
    axis: str = ""
    adds_axis: bool = False


class MetricTotals(msgspec.Struct, array_like=True):
    """The aggregates of a metric's numbers."""

    first: float
    last: float
    min: float
    max: float
    sum: float = 0.0
    count: int = 0

    @property
    def mean(self) -> float:
        """The mean of the numbers."""
        return self.sum / self.count

    def add(self, number: float) -> None:
        """Counts a number. As in W&B, a NaN stays in the minimum and the maximum."""
        self.last = number
        self.min = number if math.isnan(number) else min(self.min, number)
        self.max = number if math.isnan(number) else max(self.max, number)
        self.sum += number
        self.count += 1


class Curve(msgspec.Struct):
    """The latest rows of a run and its summary, as they are in an undisturbed run. It is a stored format.

    Attributes:
        rows: the latest complete rows, the oldest first.
        size: the sum of their sizes.
        kept_from: the step after the last row that was dropped from them.
        open_row: the row that may get further values.
        latest: the last value of each key, from a row or from ``run.summary``.
        changed: the keys whose summary has changed since `take_summary`.
        totals, rules: by the name of the metric, in which a dot leads into a dict. A rule's name may end with ``*``.
    """

    rows: list[CurveRow] = []
    size: int = 0
    kept_from: int = 0
    open_row: CurveRow | None = None
    latest: dict[str, str] = {}
    changed: set[str] = set()
    totals: dict[str, MetricTotals] = {}
    rules: dict[str, MetricRule] = {}

    def add(self, step: int, values: Mapping[str, str], *, commits: bool) -> None:
        """Adds values to the row of ``step``. ``commits`` says whether they are its last ones."""
        if self.open_row and self.open_row.step != step:
            self.commit()
        self.open_row = self.open_row or CurveRow(step, {})
        _merge(self.open_row.values, values)
        if commits:
            self.commit()

    def commit(self) -> None:
        """Completes the open row."""
        row = self.open_row
        self.open_row = None
        if row is None or not row.values:
            return
        for key in list(row.values):
            rule = self._rule_of(key)
            if rule.adds_axis and rule.axis in self.latest:
                row.values.setdefault(rule.axis, self.latest[rule.axis])
        # W&B's own keys begin with an underscore.
        metrics = {key: text for key, text in row.values.items() if not key.startswith("_")}
        for key, text in metrics.items():
            self._count(_name_of(key), json.loads(text))
        _merge(self.latest, metrics)
        self.changed.update(metrics)
        self.rows.append(row)
        self.size += row.size

    def take_rows(self, step: int, now: float) -> list[CurveRow]:
        """Returns the rows from ``step`` on for sending."""
        taken = self.rows[self._index_of(step) :]
        for row in taken:
            row.sent_at = now
        return taken

    def drop_rows(self, step: int, now: float) -> None:
        """Drops the oldest of the rows before ``step``, until the others fit."""
        end = self._index_of(step)
        dropped = 0
        while dropped < end and self._has_too_much(self.rows[dropped], now):
            self.size -= self.rows[dropped].size
            self.kept_from = self.rows[dropped].step + 1
            dropped += 1
        del self.rows[:dropped]

    def _index_of(self, step: int) -> int:
        return bisect.bisect_left(self.rows, step, key=lambda row: row.step)

    def _has_too_much(self, oldest: CurveRow, now: float) -> bool:
        # An earlier row that was never sent is one that the server had already.
        is_recent = now - KEPT_SECONDS < oldest.sent_at < math.inf
        return self.size > (MOST_BYTES if is_recent else LEAST_BYTES)

    def set_summary(self, path: Sequence[str], text: str) -> None:
        """Notes an assignment to ``run.summary``. It ends the aggregates of that metric."""
        for key in reversed(path[1:]):
            text = f"{{{json.dumps(key)}: {text}}}"
        if len(path) == 1:
            self.latest.pop(path[0], None)
        _merge(self.latest, {path[0]: text})
        name = ".".join(map(_name_of, path))
        if (rule := self._rule_of(name)).summary:
            self.rules[name] = msgspec.structs.replace(rule, summary={})

    def take_summary(self) -> dict[str, str]:
        """Returns the summary of the keys that have changed since the last call."""
        keys = sorted(self.changed & self.latest.keys())
        self.changed.clear()
        return {key: self._summary_of(key) for key in keys if self._rule_of(_name_of(key)).has_summary}

    def _summary_of(self, key: str) -> str:
        value = json.loads(self.latest[key])
        summary = self._aggregated(_name_of(key), value)
        return self.latest[key] if summary is value else json.dumps(summary)

    def _aggregated(self, name: str, value: Any) -> Any:
        if _is_group(value):
            return {key: self._aggregated(f"{name}.{_name_of(key)}", each) for key, each in value.items()}
        summary = self._rule_of(name).summary
        if summary and name in self.totals:
            return {label: getattr(self.totals[name], aggregate) for label, aggregate in summary.items()}
        return value

    def _count(self, name: str, value: Any) -> None:
        if _is_group(value):
            for key, each in value.items():
                self._count(f"{name}.{_name_of(key)}", each)
        elif type(value) in (int, float):
            # Unlike an int, a text of any length can be converted.
            number = float(str(value))
            self.totals.setdefault(name, MetricTotals(number, number, number, number)).add(number)

    def _rule_of(self, name: str) -> MetricRule:
        if name in self.rules:
            return self.rules[name]
        patterns = [each for each in self.rules if each.endswith("*") and name.startswith(each[:-1])]
        return self.rules[max(patterns, key=len)] if patterns and not name.startswith("_") else MetricRule()


def _name_of(key: str) -> str:
    """Returns how ``define_metric`` spells a key. The result can be encoded, even if the key has a lone surrogate."""
    return key.replace(".", r"\.").encode(errors="replace").decode()


def _is_group(value: Any) -> bool:
    """Whether a value is a dict of metrics, and not an image, a table or the like."""
    return isinstance(value, dict) and "_type" not in value


def _merge(texts: dict[str, str], later: Mapping[str, str]) -> None:
    for key, text in later.items():
        if text.startswith("{") and key in texts:
            texts[key] = json.dumps(_merged(json.loads(texts[key]), json.loads(text)))
        else:
            texts[key] = text


def _merged(earlier: Any, later: Any) -> Any:
    if _is_group(earlier) and _is_group(later):
        return earlier | {key: _merged(earlier.get(key), value) for key, value in later.items()}
    return later
