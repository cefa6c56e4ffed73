"""Expands and resolves the targets of the table of patches. It imports no Seamark, so plain Python can use it too."""

from __future__ import annotations

import fnmatch
import functools
import importlib
import importlib.util
import re
from typing import Any


def names_in(targets: str) -> list[str]:
    """The dotted names of a row, without braces."""
    parts = (re.fullmatch(r"([^{]*)\{?(.*?)\}?", target).groups() for target in targets.split())
    return [start + end for start, ends in parts for end in ends.split(",")]


def is_installed(name: str) -> bool:
    return importlib.util.find_spec(name.partition(".")[0]) is not None


def owner_of(name: str) -> Any:
    """The module or class that has the last part of a dotted name. A module wins over a function of the same name."""
    parts = name.split(".")[:-1]
    for length in range(len(parts), 0, -1):
        try:
            module = importlib.import_module(".".join(parts[:length]))
        except ModuleNotFoundError:
            continue
        return functools.reduce(getattr, parts[length:], module)
    raise ModuleNotFoundError(name)


def places_of(name: str) -> list[tuple[Any, str]]:
    """The owners and attributes that a name stands for. A name with ``?`` may stand for none."""
    pattern = name.rpartition(".")[2].removesuffix("?")
    try:
        owner = owner_of(name)
    except AttributeError:
        return []
    return [(owner, found) for found in fnmatch.filter(dir(owner), pattern)]
