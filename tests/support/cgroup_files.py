"""Files as /proc and the cgroups have them."""

from __future__ import annotations

from pathlib import Path


def put(root: Path, *paths: str, text: str = "") -> None:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
