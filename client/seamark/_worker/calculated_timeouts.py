"""How ``RankMonitorClient`` calculates timeouts: five times the longest duration that any rank has seen.

Pure rules: the time comes in. In a checkpoint the timeouts have the form that NVRx gives them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

Kind = tuple[str, str]
"""What a duration or a timeout is about: one of the next two, or a section."""
FIRST: Kind = ("heartbeat", "initial")
"""From the start to the first heartbeat."""
NEXT: Kind = ("heartbeat", "subsequent")
"""From one heartbeat to the next."""

SAFETY = 5.0
LEAST = 5.0
"""Seconds. The agent looks twice a second, and a short pause is no hang."""


@dataclass(frozen=True)
class HeartbeatTimeouts:
    """The timeouts of heartbeats in seconds, with NVRx's names."""

    initial: float
    subsequent: float
    were_calculated: bool

    @property
    def are_valid(self) -> bool:
        """Whether the script has timeouts of its own. Scripts for NVRx calculate them only if it has none."""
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
        """The names of the sections."""
        return set(self.section)

    @property
    def were_calculated(self) -> bool:
        """Whether there are any."""
        return bool(self.section)

    @property
    def are_valid(self) -> bool:
        """Whether any section timeouts have been calculated. Equivalent to `were_calculated`."""
        return bool(self.section)


def section_kind(name: str) -> Kind:
    """The kind of a section."""
    return ("section", name)


class Durations:
    """What one rank has seen since ``now``, in seconds."""

    def __init__(self, now: float) -> None:
        self._longest: dict[Kind, float] = {}
        self._began: dict[Kind, float] = {FIRST: now}

    def heartbeat(self, now: float) -> None:
        """A heartbeat was sent."""
        self.end(FIRST, now)
        self.end(NEXT, now)
        self.begin(NEXT, now)

    def begin(self, kind: Kind, now: float) -> None:
        """Something begins."""
        self._began[kind] = now

    def end(self, kind: Kind, now: float) -> None:
        """Stops timing ``kind`` and updates its longest duration. Does nothing if timing has not started."""
        if kind in self._began:
            self._longest[kind] = max(self._longest.get(kind, 0.0), now - self._began.pop(kind))

    def unfinished(self, now: float) -> dict[Kind, float]:
        """How long those take so far that have not ended."""
        return {kind: now - began for kind, began in self._began.items()}

    def longest(self, now: float) -> dict[Kind, float]:
        """The longest duration of each kind that has ended at least once. One that has not ended counts, too."""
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
    """What a checkpoint has to keep."""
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
    """The timeouts of a checkpoint.

    Raises:
        ValueError: one is not a number of seconds.
    """
    current = state.get("current_timeouts", {})
    heartbeat, sections = current.get("heartbeat", {}), current.get("section", {}).get("section", {})
    found = {kind: heartbeat.get(kind[1]) for kind in (FIRST, NEXT)}
    found |= {section_kind(name): value for name, value in sections.items()}
    for (group, name), value in found.items():
        if value is not None and not (isinstance(value, int | float) and 0 < value < float("inf")):
            raise ValueError(
                f"current_timeouts has the {group} timeout {name}={value!r}, which is no number of seconds: "
                "load what state_dict() returned"
            )
    return {kind: max(LEAST, value) for kind, value in found.items() if value is not None}
