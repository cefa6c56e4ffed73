"""Built-in and per-job regular expressions that classify a failure from a line of text."""

from __future__ import annotations

import importlib
import math
import re
from collections.abc import Iterable
from typing import Any

from msgspec import Struct

from seamark._failures.kinds import KINDS, MESSAGES, Kind, is_kind

LINE_EXAMINED = 200
"""Number of characters searched at the start of each line."""
MAX_PATTERNS = 16
"""Maximum number of patterns that a job may define."""
MAX_REGEX = 200
"""Maximum length of a job's pattern, in characters."""
MAX_WAYS = 17.0
"""Maximum log2 of a pattern's number of backtracking paths through a line.

This bounds the search time, because Python's ``re`` has no timeout. It allows two unbounded repeats.
"""
SHOWN = 200
"""Maximum number of characters quoted in a message."""


class Pattern(Struct, frozen=True):
    """A rule that classifies a failure as ``kind`` if ``regex`` is found in a line."""

    regex: re.Pattern[str]
    kind: Kind


_DEFAULTS: tuple[tuple[str, Kind], ...] = (
    (r"\bNVRM: Xid\b", "hardware"),
    (r"\bGPU has fallen off the bus\b", "hardware"),
    *MESSAGES,
    (r"\btorch\.(cuda\.)?OutOfMemoryError\b", "oom"),
    (r"(^|: )MemoryError\b", "oom"),
    (r"\b_ArrayMemoryError\b", "oom"),
    (r"^slurmstepd: error: .* DUE TO PREEMPTION\b", "spot_preemption"),
    (r"^slurmstepd: error: .* DUE TO TIME LIMIT\b", "timeout"),
    (r"\btorch\.distributed\.Dist\w{1,30}Error\b", "transient"),
)
DEFAULT_PATTERNS: tuple[Pattern, ...] = tuple(Pattern(re.compile(regex), kind) for regex, kind in _DEFAULTS)


def job_patterns(registered: Iterable[tuple[str, str]]) -> tuple[Pattern, ...]:
    """The patterns of a job: its own, then the default ones.

    Each line is searched alone, so ``^`` and ``$`` match the ends of a line.

    Raises:
        ValueError: one line for each mistake, with the number of the pattern (from 0) and what to write instead.
    """
    registered = list(registered)
    if len(registered) > MAX_PATTERNS:
        raise ValueError(f"a job may have {MAX_PATTERNS} failure patterns, not {len(registered)}: join some with |")
    patterns: list[Pattern] = []
    problems: list[str] = []
    for number, (regex, kind) in enumerate(registered):
        at = f"failure_patterns[{number}]"
        if not is_kind(kind):
            problems.append(f"{at}.kind: {kind[:SHOWN]!r} is not a failure kind; choose from {', '.join(KINDS)}")
        try:
            patterns.append(Pattern(_compiled(regex), kind))  # type: ignore[arg-type]
        except ValueError as error:
            problems.append(f"{at}.regex: {regex[:SHOWN]!r} {error}")
    if problems:
        raise ValueError("\n".join(problems))
    return (*patterns, *DEFAULT_PATTERNS)


def _compiled(regex: str) -> re.Pattern[str]:
    if len(regex) > MAX_REGEX:
        raise ValueError(f"... has {len(regex)} characters; {MAX_REGEX} are allowed")
    try:
        compiled = re.compile(regex)
        tree = _parser.parse(regex)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"is not a valid regular expression: {error}") from error
    if compiled.search(""):
        raise ValueError("matches an empty line, and so every text; write text that has to occur")
    if _ways(tree) > MAX_WAYS:
        raise ValueError(
            "has so many repeats and alternatives that backtracking could take forever; "
            "write fewer of them, with limits such as [0-9]{1,9}, and none within a repeat"
        )
    return compiled


_parser: Any = importlib.import_module("re._parser")


def _ways(tree: Any) -> float:
    """Returns log2 of an upper bound on the number of backtracking paths of a parsed regex through one line."""
    total = 0.0
    for operator, argument in tree:
        name = str(operator)
        if name in ("MAX_REPEAT", "MIN_REPEAT", "POSSESSIVE_REPEAT"):
            least, most, body = argument
            most = min(int(most), LINE_EXAMINED)
            total += math.log2(max(1, most - least + 1)) + most * _ways(body)
        elif name == "BRANCH":
            branches = argument[1]
            total += math.log2(len(branches)) + max(map(_ways, branches))
        else:
            parts = argument if isinstance(argument, tuple) else (argument,)
            total += sum(_ways(part) for part in parts if isinstance(part, _parser.SubPattern))
    return total
