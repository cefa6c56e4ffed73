"""The result of one check of ``seamark doctor``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Level = Literal["ok", "warning", "problem"]


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one diagnostic check. ``advice`` says how to fix a warning or a problem."""

    level: Level
    text: str
    advice: str = ""
