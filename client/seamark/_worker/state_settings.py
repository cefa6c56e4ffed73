"""The environment variables that limit the time, disk space and bandwidth used by snapshots and checkpoints."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

from seamark._base.environment import (
    BUCKET_TIMEOUT,
    DEFAULT_BUCKET_TIMEOUT,
    DEFAULT_SAVE_TIMEOUT,
    KEEP_HOURS,
    KEPT_SAVES,
    MAX_INTERVAL,
    MAX_OVERHEAD,
    MIRROR_EVERY,
    MIRROR_INTERFACE,
    PLAIN_SAVE_AT_SIGTERM,
    PROBE_AT_SIGTERM,
    SAVE_EVERY,
    SAVE_TIMEOUT,
    parse_bucket_timeout,
    parse_save_timeout,
)
from seamark.protocol.interfaces import interface_addresses

Overhead = float | Literal["auto"] | None


class StateSettings(NamedTuple):
    """The snapshot and checkpoint settings from the environment. ``never`` is parsed as infinite seconds.

    Attributes:
        max_overhead: as in `seamark.track`.
        save_every: seconds between checkpoints; None to derive the interval from their cost and the failure rate.
        kept_saves: the number of checkpoints to keep.
        mirror_every: the minimum seconds between copies to another host; None to derive it as for checkpoints.
        mirror_interface: the network interface for these copies; empty to use the same one as other Gloo groups.
        save_timeout: seconds that a save may take when the job is stopped.
        keep_hours: if set, one additional checkpoint is kept for each period of this many hours.
        bucket_timeout: seconds for which a request to an unreachable bucket is retried.
        probe_at_sigterm: whether a rank that has saved after SIGTERM runs on to its next backward pass.
        max_interval: the limit in seconds of the intervals that Seamark derives for snapshots, copies and checkpoints.
        plain_save_at_sigterm: whether the ranks write an ordinary checkpoint after SIGTERM, even of a large state.
    """

    max_overhead: Overhead = "auto"
    save_every: float | None = None
    kept_saves: int = 3
    mirror_every: float | None = None
    mirror_interface: str = ""
    save_timeout: float = DEFAULT_SAVE_TIMEOUT
    keep_hours: float | None = None
    bucket_timeout: float = DEFAULT_BUCKET_TIMEOUT
    probe_at_sigterm: bool = True
    max_interval: float = 1800.0
    plain_save_at_sigterm: bool = False

    @classmethod
    def read(cls, environ: Mapping[str, str] = os.environ) -> StateSettings:
        """Parses the settings from ``environ``, with defaults for empty values.

        Raises a ValueError on an invalid one.
        """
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
    raise ValueError("is not a fraction of the time: set it to a number such as 0.02, or to none or auto")


def _seconds(text: str) -> float:
    with contextlib.suppress(ValueError):
        if (seconds := math.inf if text.lower() == "never" else float(text)) >= 0:
            return seconds
    raise ValueError("is not a number of seconds: set it to 0 or more, such as 60, or to never")


def _limit(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (seconds := float(text)) < math.inf:
            return seconds
    raise ValueError("is not a positive number of seconds: set it to one such as 300")


def _hours(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (hours := float(text)) < math.inf:
            return hours
    raise ValueError("is not a number of hours: set it to more than 0, such as 6 or 0.5")


def _count(text: str) -> int:
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise ValueError("is not a number of checkpoints: set it to a whole number, 1 or more")


def _switch(text: str) -> bool:
    if text in ("0", "1"):
        return text == "1"
    raise ValueError("is not a switch: set it to 0 or 1")


def _interface(text: str) -> str:
    names = sorted(name for name, addresses in interface_addresses().items() if addresses)
    if text in names:
        return text
    raise ValueError(f"is not a network interface with an address on this host: set it to one of {', '.join(names)}")


_PARSERS: dict[str, Callable[[str], Any]] = {
    MAX_OVERHEAD: _share,
    SAVE_EVERY: _seconds,
    KEPT_SAVES: _count,
    KEEP_HOURS: _hours,
    MIRROR_EVERY: _seconds,
    MIRROR_INTERFACE: _interface,
    SAVE_TIMEOUT: parse_save_timeout,
    BUCKET_TIMEOUT: parse_bucket_timeout,
    PROBE_AT_SIGTERM: _switch,
    MAX_INTERVAL: _limit,
    PLAIN_SAVE_AT_SIGTERM: _switch,
}
