"""Formats the per-host settings file that ``seamark up --save`` writes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from itertools import groupby


def as_toml(values: Mapping[str, object]) -> str:
    """The text of a settings file with these values, by ``section.name``."""
    # JSON writes texts, numbers, booleans and lists of texts as TOML does.
    sections = groupby(values.items(), lambda item: item[0].partition(".")[0])
    return "\n".join(
        f"[{section}]\n"
        + "".join(f"{key.partition('.')[2]} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in items)
        for section, items in sections
    )
