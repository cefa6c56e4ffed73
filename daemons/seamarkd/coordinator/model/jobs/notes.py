"""The bounded list of notes that a job shows to the user (see ``seamark._worker.connection.notices``)."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from seamark._base.shortening import shortened
from seamark.protocol.messages import OTHER_NOTE, Note
from seamarkd.common.rank_notes import joined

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


def add_coded_note(notes: list[str], coded_notes: list[Note], note: Note) -> bool:
    """Appends a note like `add_note`, and also to ``coded_notes`` if it has a special code or suggests options."""
    has_room = len(notes) < MOST_NOTES
    is_new = add_note(notes, note.text)
    if is_new and has_room and is_special(note):
        coded_notes.append(replace(note, text=notes[-1]))
    return is_new


def join_note(notes: list[str], text: str, own_numbers: Collection[int], world_size: int) -> bool:
    """Joins a rank's note with the same note of other ranks, as `joined` does. Returns whether there was one."""
    text = shortened(text, LONGEST_NOTE)
    for index, known in enumerate(notes):
        if both := joined(known, text, own_numbers, world_size):
            notes[index] = both
            return True
    return False


def is_special(note: Note) -> bool:
    """Whether a program has to know more of ``note`` than its text."""
    return note.code not in ("", OTHER_NOTE) or bool(note.options)
