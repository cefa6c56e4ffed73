"""The bounded list of notes that a job shows to the user (see ``seamark._worker.connection.notices``)."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._base.shortening import shortened
from seamark._protocol.messages import OF_ONE_RANK, OTHER_NOTE, Note
from seamarkd.common.rank_notes import joined, names_rank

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


def add_note_of_rank(notes: list[str], coded_notes: list[Note], note: Note) -> bool:
    """Appends a rank's note like `add_coded_note`, or joins it with the same note of other ranks."""
    sender, text = note.sender, shortened(note.text, LONGEST_NOTE)
    note = replace(note, sender=None)
    if sender is None or is_special(note) or text in notes or not names_rank(text, sender):
        return add_coded_note(notes, coded_notes, note)
    # A program finds a note with another code by its text, so that text must stay.
    fixed = {each.text for each in coded_notes if each.code != OF_ONE_RANK}
    for index, known in enumerate(notes):
        if known not in fixed and (both := joined(known, text, sender)):
            notes[index] = both
            coded_notes[:] = [each for each in coded_notes if each.text != known]
            return both != known
    return add_coded_note(notes, coded_notes, replace(note, code=OF_ONE_RANK))


def is_special(note: Note) -> bool:
    """Whether a program has to know more of ``note`` than its text."""
    return note.code not in ("", OTHER_NOTE) or bool(note.options)
