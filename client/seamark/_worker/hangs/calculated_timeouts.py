"""Calculates the timeouts of ``RankMonitorClient``: five times the longest duration observed on any rank.

This module is pure: callers supply the time. Checkpoints store the timeouts in NVRx's format.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

Kind = tuple[str, str]
"""The interval that a duration or timeout applies to: `FIRST`, `NEXT` or a section."""
FIRST: Kind = ("heartbeat", "initial")
"""The interval from the start to the first heartbeat."""
NEXT: Kind = ("heartbeat", "subsequent")
"""The interval between consecutive heartbeats."""

SAFETY = 5.0
LEAST = 5.0
"""The minimum timeout in seconds. The agent polls twice a second, and a short pause is not a hang."""


@dataclass(frozen=True)
class HeartbeatTimeouts:
    """The timeouts of heartbeats in seconds, with NVRx's names."""

    initial: float
    subsequent: float
    were_calculated: bool

    @property
    def are_valid(self) -> bool:
        """Whether the heartbeat timeouts have been calculated. NVRx scripts calculate them only if this is False."""
        return self.were_calculated


@dataclass(frozen=True)
class SectionTimeouts:
    """The timeouts of sections in seconds, by section, with NVRx's names. All of them were calculated."""

    section: Mapping[str, float]
    out_of_section: None = None
    """The time between two sections has no limit."""
    is_out_of_section_calculated: bool = False

    @property
    def calculated_sections(self) -> set[str]:
        """The names of the sections that have a calculated timeout."""
        return set(self.section)

    @property
    def were_calculated(self) -> bool:
        """Whether any section timeouts have been calculated."""
        return bool(self.section)

    @property
    def are_valid(self) -> bool:
        """Whether any section timeouts have been calculated. Equivalent to `were_calculated`."""
        return bool(self.section)


def section_kind(name: str) -> Kind:
    """Returns the `Kind` for the section called ``name``."""
    return ("section", name)


class Durations:
    """Tracks one rank's longest heartbeat intervals and section durations, in seconds, starting at ``now``."""

    def __init__(self, now: float) -> None:
        self._longest: dict[Kind, float] = {}
        self._began: dict[Kind, float] = {FIRST: now}

    def heartbeat(self, now: float) -> None:
        """Records a heartbeat at time ``now``."""
        self.end(FIRST, now)
        self.end(NEXT, now)
        self.begin(NEXT, now)

    def begin(self, kind: Kind, now: float) -> None:
        """Starts timing ``kind``."""
        self._began[kind] = now

    def end(self, kind: Kind, now: float) -> None:
        """Stops timing ``kind`` and updates its longest duration. Does nothing if timing has not started."""
        if kind in self._began:
            self._longest[kind] = max(self._longest.get(kind, 0.0), now - self._began.pop(kind))

    def unfinished(self, now: float) -> dict[Kind, float]:
        """Returns the elapsed time of each interval that is still open."""
        return {kind: now - began for kind, began in self._began.items()}

    def longest(self, now: float) -> dict[Kind, float]:
        """Returns the longest duration of each kind that has ended at least once, counting its open interval too."""
        return largest(self._longest, {kind: s for kind, s in self.unfinished(now).items() if kind in self._longest})


def largest(*several: Mapping[Kind, float]) -> dict[Kind, float]:
    """The largest value of each kind."""
    found: dict[Kind, float] = {}
    for durations in several:
        for kind, value in durations.items():
            found[kind] = max(value, found.get(kind, value))
    return found


def timeouts_for(durations: Mapping[Kind, float]) -> dict[Kind, float]:
    """The timeouts that follow from the longest durations."""
    return {kind: max(LEAST, SAFETY * seconds) for kind, seconds in durations.items()}


def to_checkpoint(timeouts: Mapping[Kind, float]) -> dict[str, Any]:
    """Converts timeouts to a state dict in NVRx's format."""
    current: dict[str, Any] = {}
    if NEXT in timeouts:
        current["heartbeat"] = {
            "initial": timeouts.get(FIRST),
            "subsequent": timeouts[NEXT],
            "were_calculated": True,
        }
    sections = {name: seconds for (group, name), seconds in timeouts.items() if group == "section"}
    if sections:
        current["section"] = {
            "section": sections,
            "out_of_section": None,
            "calculated_sections": sorted(sections),
            "is_out_of_section_calculated": False,
        }
    return {"current_timeouts": current}


def from_checkpoint(state: Mapping[str, Any]) -> dict[Kind, float]:
    """Reads the timeouts from a state dict in NVRx's format.

    Raises:
        ValueError: a timeout is not a positive, finite number of seconds.
    """
    current = state.get("current_timeouts", {})
    heartbeat, sections = current.get("heartbeat", {}), current.get("section", {}).get("section", {})
    found = {kind: heartbeat.get(kind[1]) for kind in (FIRST, NEXT)}
    found |= {section_kind(name): value for name, value in sections.items()}
    for (group, name), value in found.items():
        if value is not None and not (isinstance(value, int | float) and 0 < value < float("inf")):
            raise ValueError(
                f"current_timeouts has the {group} timeout {name}={value!r}, which is not a number of seconds: "
                "load what state_dict() returned"
            )
    return {kind: max(LEAST, value) for kind, value in found.items() if value is not None}
