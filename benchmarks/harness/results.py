"""The result file of a benchmark: JSON, with all that a figure needs to be believed."""

from __future__ import annotations

import json
import math
import os
import platform
import sys
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path

from harness import provenance


def opening(benchmark: str, seed: int) -> dict[str, object]:
    """What is known when a benchmark starts."""
    return {
        "benchmark": benchmark,
        **provenance.commit(),
        "start": provenance.now(),
        "command": sys.argv,
        "seed": seed,
        "machine": provenance.machine(),
        "versions": {"python": platform.python_version(), "torch": metadata.version("torch")},
    }


def closing(complete: bool) -> dict[str, object]:
    """What is known when it ends. `complete`: it was not interrupted."""
    return {
        "end": provenance.now(),
        "complete": complete,
        "load_1min_at_end": round(os.getloadavg()[0], 2),
    }


def write(path: Path, result: Mapping[str, object]) -> None:
    """Write the result file whole or not at all. Infinite numbers become null, for want of a word in JSON."""
    partial = path.with_name(path.name + ".partial")
    partial.write_text(_formatted(_finite(result)) + "\n")
    os.replace(partial, path)


def _formatted(value: object, indent: str = "") -> str:
    """Indented JSON in which each series is on one line. A series is a list of numbers, or of flat records."""
    inner = indent + " "
    if isinstance(value, dict) and _depth(value) > 1:
        lines, brackets = [f"{json.dumps(key)}: {_formatted(item, inner)}" for key, item in value.items()], "{}"
    elif isinstance(value, list) and _depth(value) > 2:
        lines, brackets = [_formatted(item, inner) for item in value], "[]"
    else:
        return json.dumps(value, allow_nan=False)
    return f"{brackets[0]}\n{inner}" + f",\n{inner}".join(lines) + f"\n{indent}{brackets[1]}"


def _depth(value: object) -> int:
    if not isinstance(value, dict | list):
        return 0
    return 1 + max(map(_depth, value.values() if isinstance(value, dict) else value), default=0)


def _finite(value: object) -> object:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return value
