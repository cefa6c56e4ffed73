"""The bounded list of notes that a job shows to the user (see ``seamark._worker.connection.notices``)."""

from __future__ import annotations

from seamark._base.shortening import shortened

MOST_NOTES = 50
LONGEST_NOTE = 2_000
MORE = f"the ranks have more than {MOST_NOTES} notes: the others are only in their logs"


def add_note(notes: list[str], text: str) -> bool:
    """Appends a note, unless it is known or there is no room. Returns whether the list has changed."""
    text = shortened(text, LONGEST_NOTE)
    if text in notes or len(notes) > MOST_NOTES:
        return False
    notes.append(text if len(notes) < MOST_NOTES else MORE)
    return True
