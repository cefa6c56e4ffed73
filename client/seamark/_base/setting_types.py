"""Parses the values of a job's variables. Fork servers load this module by its path, so it imports nothing of Seamark.

Each ``parse`` gets a text that is neither empty nor padded. The message of its ValueError follows ``NAME=VALUE``.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

SWITCH_WORDS = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
}
NO_LIMIT = ("none", "never", "inf")
UNITS = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3_600, "d": 86_400}


class Text:
    """Any text. It is the base class of the other types."""

    name = "text"

    def parse(self, text: str) -> Any:
        """Returns the value of ``text``."""
        return text


class Switch(Text):
    """On or off."""

    name = "switch"

    def parse(self, text: str) -> bool:
        if text.lower() not in SWITCH_WORDS:
            raise ValueError("is not a switch: set it to 1 or 0, true or false, yes or no, on or off")
        return SWITCH_WORDS[text.lower()]


@dataclass
class Duration(Text):
    """A number with an optional unit, or ``none`` or ``never``.

    Attributes:
        unlimited: the value of these two words.
        unit: the unit of the value, and of a number without one.
    """

    name = "duration"
    unlimited: float = math.inf
    allows_zero: bool = False
    longest: float = math.inf
    unit: str = "s"

    def parse(self, text: str) -> float:
        if text.lower() in NO_LIMIT:
            return self.unlimited
        number, *unit = re.split(r"\s*([a-z]+)$", text.lower())
        with contextlib.suppress(ValueError, KeyError):
            value = float(number) * UNITS[unit[0]] / UNITS[self.unit] if unit else float(number)
            if 0 <= value <= self.longest and math.isfinite(value) and (value or self.allows_zero):
                return value
        limits = "0 or more" if self.allows_zero else "more than 0"
        if self.longest < 1e6:
            limits += f" and at most {self.longest:g} s"
        examples = "90, 10m or 2h" if self.unit == "s" else "10m or 2h"
        raise ValueError(f"is not a valid duration: set it to {limits}, such as {examples}, or to none")


@dataclass
class Count(Text):
    """A whole number. If 0 ``turns_off`` a feature, so do ``none``, ``never`` and the words for off."""

    name = "number"
    noun: str
    least: int = 0
    turns_off: bool = False

    def parse(self, text: str) -> int:
        if self.turns_off and text.lower() in ("none", "never", "false", "no", "off"):
            return 0
        # Python refuses to convert thousands of digits, and no limit needs more than these.
        if text.isdecimal() and int(text[:12]) >= self.least:
            return int(text[:12])
        raise ValueError(f"is not a number of {self.noun}: set it to a whole number, {self.least} or more")


class Port(Text):
    """The first of three ports. Kubernetes sets the variable to a URL if a Service is named seamark, which is None."""

    name = "port"

    def parse(self, text: str) -> int | None:
        if "://" in text:
            return None
        if text.isdecimal() and 1_024 <= int(text) <= 65_533:
            return int(text)
        raise ValueError("is not a usable port: set it to one from 1024 to 65533")


class Share(Text):
    """A fraction of the time, ``auto``, or None for ``none``."""

    name = "fraction"

    def parse(self, text: str) -> float | str | None:
        if text.lower() == "auto":
            return "auto"
        if text.lower() == "none":
            return None
        with contextlib.suppress(ValueError):
            if 0 < float(text) <= 1:
                return float(text)
        raise ValueError("is not a fraction of the time: set it to a number such as 0.02, or to none or auto")


@dataclass
class Choice(Text):
    """One of a few words."""

    name = "word"
    words: tuple[str, ...]

    def parse(self, text: str) -> str:
        if text.lower() not in self.words:
            raise ValueError(f"is not valid: set it to {', '.join(self.words[:-1])} or {self.words[-1]}")
        return text.lower()


class Location(Text):
    """A path or a URL. A leading ``~`` is the home directory."""

    name = "path"

    def parse(self, text: str) -> str:
        return os.path.expanduser(text)


@dataclass
class Several(Text):
    """Names or paths with a separator between them."""

    name = "list"
    separator: str

    def parse(self, text: str) -> list[str]:
        parts = (part.strip() for part in text.split(self.separator))
        return [os.path.expanduser(part) for part in parts if part]


@dataclass
class JobSetting[T]:
    """An environment variable by which a user configures a job. In a message, it stands for its name.

    Attributes:
        page: the place in docs/ that explains the subject.
        shown_default: describes a default that the value does not explain, such as None for an automatic one.
    """

    name: str
    type: Text
    default: T
    help: str
    page: str
    shown_default: str = ""

    def __str__(self) -> str:
        return self.name

    def read(self, environ: Mapping[str, str] = os.environ) -> T:
        """Returns the value, or the default if the variable is unset or empty. Raises a ValueError if it is invalid."""
        text = environ.get(self.name, "").strip()
        try:
            return self.type.parse(text) if text else self.default
        except ValueError as problem:
            raise ValueError(f"{self.name}={text} {problem}") from None

    def read_or_default(self, environ: Mapping[str, str]) -> T:
        """Like `read`, for a daemon. A job's invalid value must not end the daemon."""
        with contextlib.suppress(ValueError):
            return self.read(environ)
        return self.default
