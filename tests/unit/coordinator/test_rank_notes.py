"""One note stands for the notes that the ranks send about their own files."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamarkd.cli.run.progress import NOTE_WAIT, Notes
from seamarkd.common.rank_notes import joined
from seamarkd.coordinator.model.jobs.notes import join_note
from support.statuses import job


@pytest.mark.parametrize(
    ("known", "new", "expected"),
    [
        ("keeps log0.gz open", "keeps log3.gz open", "keeps log*.gz open"),
        ("keeps log*.gz open", "keeps log3.gz open", "keeps log*.gz open"),
        ("r_001/a.h5, r_001/b.h5", "r_003/a.h5, r_003/b.h5", "r_*/a.h5, r_*/b.h5"),
        ("as log0.gz.before-step-3", "as log3.gz.before-step-3", "as log*.gz.before-step-3"),
        ("as log0.gz.before-step-2", "as log3.gz.before-step-9", None),
        ("keeps log0.gz open", "keeps log2.gz open", None),
        ("keeps epoch7.gz open", "keeps epoch3.gz open", None),
        ("keeps log0.gz open", "keeps out3.gz open", None),
        ("step 2 is lost", "step 3 is lost", None),
        ("needs 2.5 GB", "needs 3.5 GB", None),
        ("keeps log0.gz open", "keeps log3.gz", None),
    ],
)
def test_notes_are_joined_only_if_a_name_differs_in_the_senders_rank(known, new, expected):
    assert joined(known, new, {3}, world_size=4) == expected


def test_many_ranks_take_the_room_of_one_note():
    notes = ["attached", "keeps log0.gz open"]
    assert all(join_note(notes, f"keeps log{rank}.gz open", {rank}, 1000) for rank in range(1, 1000))
    assert notes == ["attached", "keeps log*.gz open"]
    assert not join_note(notes, "something else", {1}, 1000)


def with_notes(*notes, state="RUNNING", world=2):
    return replace(job(state=state, world=world), notes=list(notes))


def test_the_terminal_waits_for_the_joined_note_and_keeps_the_order():
    notes = Notes()
    assert notes.take(with_notes("first", "keeps log1.gz open", "last"), 0.0) == ["first"]
    assert notes.due_at == NOTE_WAIT
    assert notes.take(with_notes("first", "keeps log*.gz open", "last"), 0.1) == ["keeps log*.gz open", "last"]
    assert notes.take(with_notes("first", "keeps log*.gz open", "last"), 9.0) == []
    assert notes.due_at == float("inf")


def test_the_note_of_a_single_rank_comes_after_the_wait_or_at_the_end():
    notes = Notes()
    assert notes.take(with_notes("keeps log1.gz open"), 0.0) == []
    assert notes.take(with_notes("keeps log1.gz open"), NOTE_WAIT) == ["keeps log1.gz open"]
    assert Notes().take(with_notes("keeps log1.gz open", state="FAILED"), 0.0) == ["keeps log1.gz open"]
    assert Notes().take(with_notes("keeps log0.gz open", world=1), 0.0) == ["keeps log0.gz open"]
