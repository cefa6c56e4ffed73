"""What the coordinator makes of the ranks' reports on their saves."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import NO_KNOWN_STEP, Note, SaveReport
from seamarkd.coordinator.model.jobs.notes import LONGEST_NOTE, MORE, MOST_NOTES, add_coded_note, add_note
from seamarkd.coordinator.model.training.saves import (
    DIRECTORIES_KEPT,
    OUTAGES_NOTED,
    Disks,
    Incomplete,
    newest_saved,
    outage_note,
    take_report,
    unsaved,
)


def after(*reports: SaveReport) -> tuple[Disks, list[str]]:
    disks: Disks = {}
    incomplete: Incomplete = {}
    notes: list[str] = []
    coded_notes: list[Note] = []
    for report in reports:
        before = unsaved(disks)
        take_report(disks, {}, incomplete, report)
        if note := outage_note(coded_notes, before, report, unsaved(disks)):
            add_coded_note(notes, coded_notes, note)
    return disks, notes


def half(step: int, part: int, attempt: str = "a", error: str = "") -> SaveReport:
    return SaveReport("/d", step, error, part=part, parts=2, attempt=attempt)


@pytest.mark.parametrize(
    ("reports", "checkpoint", "ending"),
    [
        ([], 0, NO_KNOWN_STEP),
        ([], 7, "is step 7"),
        ([SaveReport("", -1, found=True)], 7, "no step has been saved"),
        ([SaveReport("", 9)], 7, "is step 9"),
        ([SaveReport("/d", 1, found=True), half(2, 0), half(2, 0)], 2, "step 1 in /d"),
        ([half(2, 0), half(2, 1), half(4, 0), half(4, 1, "b")], 4, "step 2 in /d"),
        ([SaveReport("/a", 1), SaveReport("/b", 2), SaveReport("/b", 3, "full")], 2, "step 2 in /b, step 1 in /a"),
    ],
)
def test_the_status_names_the_newest_step_on_the_disk(reports: list[SaveReport], checkpoint: int, ending: str) -> None:
    line = newest_saved(after(*reports)[0], checkpoint)
    assert (line.text or line.code).endswith(ending)


def test_only_a_complete_save_in_the_same_directory_ends_a_failure() -> None:
    others = [SaveReport(f"/{number}", 3) for number in range(2 * DIRECTORIES_KEPT)]
    reports = [half(2, 1, error="full."), half(2, 0), SaveReport("/d", 1, found=True), *others, half(4, 0)]
    disks, _ = after(*reports)
    assert unsaved(disks) == "step 2 is not saved: full"
    assert len(disks) == DIRECTORIES_KEPT
    assert unsaved(after(*reports, half(4, 1))[0]) == ""


def test_a_disk_that_fails_again_and_again_leaves_room_for_other_notes() -> None:
    _, notes = after(*(SaveReport("/d", step, "full" * (step % 2)) for step in range(100)))
    assert len(notes) == 2 * OUTAGES_NOTED


def test_notes_are_limited_in_number_and_length() -> None:
    notes: list[str] = []
    changed = [add_note(notes, text) for text in ("x" * 20_000, "0", *map(str, range(70)))]
    assert changed[:4] == [True, True, False, True], "a known note is not added again"
    assert len(notes[0]) <= LONGEST_NOTE
    assert notes[MOST_NOTES:] == [MORE]
