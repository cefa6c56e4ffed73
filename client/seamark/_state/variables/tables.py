"""Turns a DataFrame or Series of pandas into containers and arrays, and back. It never imports pandas."""

from __future__ import annotations

from typing import Any

import numpy as np

from seamark._state.variables.kinds import find_loaded

CLASSES = ("DataFrame", "Series")
STORAGE = "_mgr"
"""The attribute that pandas replaces when a table gains or loses a row."""
TEXTS = ("str", "string")


class _Unsupported(Exception):
    pass


def is_table(thing: Any) -> bool:
    """Whether ``thing`` is a DataFrame or a Series. A subclass may have further state, and so does not count."""
    kind = type(thing)
    return kind.__name__ in CLASSES and kind is find_loaded("pandas", kind.__name__)


def plain_table(table: Any) -> dict[str, Any] | None:
    """Returns a table's labels and values. None if it has a type that NumPy lacks, other than text."""
    is_series = table.ndim == 1
    try:
        plain = {"index": _plain_labels(table.index), "attrs": dict(table.attrs)}
        if is_series:
            return plain | {"name": table.name, "values": _plain_values(table)}
        columns = [_plain_values(column) for _, column in table.items()]
        return plain | {"columns": _plain_labels(table.columns), "values": columns}
    except _Unsupported:
        return None


def made_table(plain: dict[str, Any]) -> Any:
    """Creates a table from a result of `plain_table`. Returns None if the script has not imported pandas."""
    if (frame := find_loaded("pandas", "DataFrame")) is None:
        return None
    if "columns" in plain:
        # Labels may occur twice, so the columns are put together without them.
        rows = _made_labels(*plain["index"])
        columns = {number: _made_values(*column) for number, column in enumerate(plain["values"])}
        table = frame(columns, index=range(len(rows)))
        table.index = rows
        table.columns = _made_labels(*plain["columns"])
    else:
        table = _made_values(*plain["values"])
        table.index = _made_labels(*plain["index"])
        table.name = plain["name"]
    table.attrs = plain["attrs"]
    return table


def fill_table(table: Any, source: Any) -> None:
    """Gives ``table`` the labels and values of ``source``, so that all references to it stay valid."""
    type(table).__init__(table, source)
    table.attrs = source.attrs


def _plain_values(column: Any) -> tuple[Any, str]:
    dtype = column.dtype
    if str(dtype) in TEXTS:
        return column.to_numpy(dtype=object, na_value=None).tolist(), str(dtype)
    if not isinstance(dtype, np.dtype):
        raise _Unsupported
    return (column.tolist(), "object") if dtype.hasobject else (column.to_numpy(), dtype.str)


def _made_values(values: Any, dtype: str) -> Any:
    return find_loaded("pandas", "Series")(values, dtype=dtype)


def _plain_labels(index: Any) -> tuple[Any, list[Any]]:
    if type(index) is find_loaded("pandas", "RangeIndex"):
        return range(index.start, index.stop, index.step), [index.name]
    return [_plain_values(index.get_level_values(level)) for level in range(index.nlevels)], list(index.names)


def _made_labels(levels: Any, names: list[Any]) -> Any:
    index = find_loaded("pandas", "Index")
    if isinstance(levels, range):
        return index(levels, name=names[0])
    made = [_made_values(*level) for level in levels]
    if len(made) > 1:
        return find_loaded("pandas", "MultiIndex").from_arrays(made, names=names)
    return index(made[0], dtype=made[0].dtype, name=names[0], tupleize_cols=False)
