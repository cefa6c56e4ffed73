"""The variables with which a user bounds the time, the disk and the network that a training's state takes."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

from seamark._base.environment import (
    DEFAULT_SAVE_TIMEOUT,
    KEEP_HOURS,
    KEPT_SAVES,
    MAX_OVERHEAD,
    MIRROR_EVERY,
    MIRROR_INTERFACE,
    SAVE_EVERY,
    SAVE_TIMEOUT,
    parse_save_timeout,
)
from seamark.protocol.interfaces import interface_addresses

Overhead = float | Literal["auto"] | None


class StateSettings(NamedTuple):
    """Their values. ``never`` is an infinite number of seconds.

    Attributes:
        max_overhead: as in `seamark.track`.
        save_every: seconds between two saves; None to go by their cost and the failures.
        kept_saves: how many stay on the disk.
        mirror_every: the least seconds between two copies to another host; None as for saves.
        mirror_interface: the network interface for these copies; empty for that of all Gloo groups.
        save_timeout: seconds that a save may take when the job is stopped.
        keep_hours: one further checkpoint stays for every so many hours.
    """

    max_overhead: Overhead = "auto"
    save_every: float | None = None
    kept_saves: int = 3
    mirror_every: float | None = None
    mirror_interface: str = ""
    save_timeout: float = DEFAULT_SAVE_TIMEOUT
    keep_hours: float | None = None

    @classmethod
    def read(cls, environ: Mapping[str, str] = os.environ) -> StateSettings:
        """Raises a ValueError if a variable is not valid. An empty one has its default."""
        settings = cls()
        for variable, parse in _PARSERS.items():
            if text := environ.get(variable, "").strip():
                try:
                    settings = settings._replace(**{variable.removeprefix("SEAMARK_").lower(): parse(text)})
                except ValueError as problem:
                    raise ValueError(f"{variable}={text} {problem}") from None
        return settings


def _share(text: str) -> Overhead:
    if text.lower() == "auto":
        return "auto"
    if text.lower() == "none":
        return None
    with contextlib.suppress(ValueError):
        if 0 < (share := float(text)) <= 1:
            return share
    raise ValueError("is no share of the time: set it to a number such as 0.02, or to none or auto")


def _seconds(text: str) -> float:
    with contextlib.suppress(ValueError):
        if (seconds := math.inf if text.lower() == "never" else float(text)) >= 0:
            return seconds
    raise ValueError("is no number of seconds: set it to 0 or more, such as 60, or to never")


def _hours(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (hours := float(text)) < math.inf:
            return hours
    raise ValueError("is no number of hours: set it to more than 0, such as 6 or 0.5")


def _count(text: str) -> int:
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise ValueError("is no number of saves: set it to a whole number, 1 or more")


def _interface(text: str) -> str:
    names = sorted(name for name, addresses in interface_addresses().items() if addresses)
    if text in names:
        return text
    raise ValueError(f"is no network interface with an address on this host: set it to one of {', '.join(names)}")


_PARSERS: dict[str, Callable[[str], Any]] = {
    MAX_OVERHEAD: _share,
    SAVE_EVERY: _seconds,
    KEPT_SAVES: _count,
    KEEP_HOURS: _hours,
    MIRROR_EVERY: _seconds,
    MIRROR_INTERFACE: _interface,
    SAVE_TIMEOUT: parse_save_timeout,
}
