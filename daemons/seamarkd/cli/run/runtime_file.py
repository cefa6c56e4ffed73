"""Reads the file of ``seamark run --runtime-config``."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable
from pathlib import Path

import msgspec

from seamark._base.text_files import read_text
from seamark._protocol.messages import FailurePattern
from seamark._runtime_config import RuntimeConfig
from seamarkd.common.failure_patterns import job_patterns
from seamarkd.config.settings import SettingsError


def read_runtime(file: Path) -> tuple[str, list[FailurePattern]]:
    """The RuntimeConfig in a file, as JSON, and its failure patterns.

    Raises:
        SettingsError: the file is unreadable or invalid. The error lists all problems.
    """
    problems: list[str] = []
    try:
        text = read_text(file)
        values = json.loads(text) if file.suffix.lower() == ".json" else tomllib.loads(text)
        # RuntimeConfig reports values that are not a mapping.
        patterns = _patterns(values.pop("failure_patterns", []) if isinstance(values, dict) else [], problems)
        config = _collected(problems, lambda: json.dumps(RuntimeConfig.from_dict(values).to_dict()))
    except OSError as error:
        problems = [str(error.strerror)]
    except tomllib.TOMLDecodeError as error:
        problems = [f"is not TOML: {error}"]
    except ValueError as error:
        problems = str(error).splitlines()
    if problems:
        raise SettingsError([f"--runtime-config {file}: {problem}" for problem in problems])
    return config or "", patterns


def _patterns(given: object, problems: list[str]) -> list[FailurePattern]:
    if not isinstance(given, list) or not all(isinstance(table, dict) for table in given):
        problems.append("failure_patterns: must be a list of tables with regex and kind")
        return []
    found: dict[int, FailurePattern] = {}
    for number, table in enumerate(given):
        if unknown := sorted(map(str, table.keys() - set(FailurePattern.__struct_fields__))):
            problems.append(f"failure_patterns[{number}]: unknown key {', '.join(unknown)}: it has regex and kind")
            continue
        try:
            found[number] = msgspec.convert(table, FailurePattern)
        except msgspec.ValidationError as error:
            problems.append(f"failure_patterns[{number}]: {error}")
    # A valid placeholder replaces each invalid pattern, so that messages have the right numbers.
    known = [found.get(number, FailurePattern("x", "oom")) for number in range(len(given))]
    _collected(problems, lambda: job_patterns((pattern.regex, pattern.kind) for pattern in known))
    return list(found.values())


def _collected[T](problems: list[str], make: Callable[[], T]) -> T | None:
    """The result of ``make``; None if it raised a ValueError, whose lines are added to the problems."""
    try:
        return make()
    except ValueError as error:
        problems += str(error).splitlines()
        return None
