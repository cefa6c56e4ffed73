"""One note stands for the notes that the ranks send about their own files."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import OTHER_NOTE, Note, NoteSender
from seamarkd.cli.run.progress import NOTE_WAIT, Notes
from seamarkd.common.rank_notes import joined
from seamarkd.coordinator.model.jobs.notes import add_note_of_rank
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
    assert joined(known, new, NoteSender(3, 1, world_size=4)) == expected


class Job:
    def __init__(self, ranks=2):
        self.ranks, self.notes, self.coded_notes = ranks, [], []

    def hears(self, text, rank, code=OTHER_NOTE):
        note = Note(text, code, sender=NoteSender(rank, rank % 8, self.ranks))
        return add_note_of_rank(self.notes, self.coded_notes, note)

    def status(self, state="RUNNING"):
        return replace(job(state=state), notes=self.notes, coded_notes=self.coded_notes)


def test_many_ranks_take_the_room_of_one_note():
    many = Job(1000)
    changes = [many.hears(f"keeps log{rank}.gz open", rank) for rank in range(1000)]
    assert (many.notes, many.coded_notes, sum(changes)) == (["keeps log*.gz open"], [], 2)


def test_a_note_with_a_code_keeps_its_text():
    two = Job()
    two.hears("loop0 is not protected", 0, "not protected")
    two.hears("loop1 is not protected", 1)
    assert two.notes == ["loop0 is not protected", "loop1 is not protected"]


def test_the_terminal_waits_for_the_joined_note_and_keeps_the_order():
    two, terminal = Job(), Notes()
    for text in ("first", "keeps log1.gz open", "last"):
        two.hears(text, 1)
    assert terminal.take(two.status(), 0.0) == ["first"]
    assert terminal.due_at == NOTE_WAIT
    two.hears("keeps log0.gz open", 0)
    assert terminal.take(two.status(), 0.1) == ["keeps log*.gz open", "last"]
    assert terminal.take(two.status(), 9.0) == []
    assert terminal.due_at == float("inf")


def test_the_note_of_a_single_rank_comes_after_the_wait_or_at_the_end():
    two, one, terminal = Job(), Job(1), Notes()
    two.hears("keeps log1.gz open", 1)
    assert terminal.take(two.status(), 0.0) == []
    assert terminal.take(two.status(), NOTE_WAIT) == ["keeps log1.gz open"]
    assert Notes().take(two.status("FAILED"), 0.0) == ["keeps log1.gz open"]
    one.hears("keeps log0.gz open", 0)
    assert Notes().take(one.status(), 0.0) == ["keeps log0.gz open"]
