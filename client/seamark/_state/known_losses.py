"""Collects what a resume is known to have lost, so that its verdict names it.

Such a loss changes the training even if the repeated steps don't show it. A variable without its saved value may be
harmless, and belongs to ``SUSPECTS`` instead.
"""

from __future__ import annotations

_lost: list[str] = []


def note_lost(what: str) -> None:
    """Notes that the resume in progress has lost ``what``, a noun phrase such as "the position of the loader of X"."""
    if what not in _lost:
        _lost.append(what)


def known_losses() -> tuple[str, ...]:
    """Returns what the latest resume has lost. Any thread may call it."""
    return tuple(_lost)


def forget_losses() -> None:
    """Empties the list, before a resume begins."""
    _lost.clear()
