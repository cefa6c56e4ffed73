"""The generator of training scripts accepts a file that differs only if a note names it."""

import pytest

from recipes.trees import unnamed

WANTED = {"out": "a directory", "out/a.gz": 1, "board": "points"}


@pytest.mark.parametrize(
    ("changes", "note", "expected"),
    [
        ({}, "", []),
        ({"out/a.gz": 2}, "see /home/me/out/a.gz.", []),
        ({"out/a.gz": 2}, "see out and layout/a.gz", ["out/a.gz"]),
        ({"out/a.gz": 2, "out/a.gz.1": 1}, "see out/a.gz.1", ["out/a.gz"]),
        ({"out/a.gz": 2, "out/a.gz.1": 1}, "see out/a.gz", ["out/a.gz.1"]),
        ({"new": "a directory", "new/b": 1}, "see new/", []),
        ({"new": "a directory", "new/b": 1, "new/c": 1}, "see new/b", ["new/c"]),
        ({"a.tmp": 1, "a.pt": 1}, "a thread of the script was writing a.tmp when", []),
        ({"a.tmp": 1, "a.pt": 1}, "see a.tmp", ["a.pt"]),
        ({"board": "fewer points"}, "see board/events.out.tfevents.1.host", []),
    ],
)
def test_each_path_that_differs_needs_its_name(changes, note, expected):
    assert unnamed(WANTED, WANTED | changes, [note]) == expected


def test_a_missing_file_needs_its_name():
    assert unnamed(WANTED, {"out": "a directory", "board": "points"}, ["see out"]) == ["out/a.gz"]
