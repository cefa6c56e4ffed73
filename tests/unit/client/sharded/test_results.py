"""Which of the result files that processes have left are used, and how they are stored."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest

import seamark
from seamark._protocol.messages import Dataset
from seamark._shards.result_files import (
    SUFFIX,
    Reader,
    Record,
    ResultFile,
    ResultLocation,
    ResultsError,
    claim,
    records,
    write,
)
from seamark._shards.results import merged

SPEC = Dataset("set", 20, 10)
NOWHERE = Path("nowhere")


def spans(accepted: list[int], *found: tuple[int, ...]) -> list[tuple[int, int, int]]:
    """What is taken of records: first sample, behind the last, and the number of the record."""
    places = [(Record(*record), ResultLocation(NOWHERE, number, 0, 0)) for number, record in enumerate(found)]
    return [(start, stop, place.offset) for start, stop, place in merged(SPEC, accepted, places, NOWHERE)]


@pytest.mark.parametrize(
    ("accepted", "found", "taken"),
    [
        ([1, 2], [(2, 0, 0, 0, 10, 10), (1, 0, 0, 0, 10, 10)], [(0, 10, 1), (10, 20, 0)]),
        ([0, 2], [(2, 0, 0, 0, 10, 10), (1, 0, 0, 0, 10, 10)], [(10, 20, 0)]),
        # Lease 1 was cut off behind its checkpoint at 4, and went on writing.
        ([3, 0], [(1, 0, 0, 0, 4, 4), (1, 0, 4, 4, 8, 8), (3, 1, 4, 4, 10, 10)], [(0, 4, 0), (4, 10, 2)]),
        # A batch in the middle and the last one were left out.
        ([3, 0], [(3, 0, 0, 0, 2, 2), (3, 0, 2, 4, 8, 10)], [(0, 2, 0), (4, 8, 1)]),
        # Lease 1 had done all that was to be done, and only lease 3 could say so.
        ([3, 0], [(1, 0, 0, 0, 10, 10), (3, 1, 10, 10, 10, 10)], [(0, 10, 0)]),
        # The same process began again behind its checkpoint at 4, with smaller batches.
        (
            [1, 0],
            [(1, 0, 0, 0, 4, 4), (1, 0, 4, 4, 8, 8), (1, 1, 4, 4, 6, 6), (1, 1, 6, 6, 8, 8), (1, 1, 8, 8, 10, 10)],
            [(0, 4, 0), (4, 6, 2), (6, 8, 3), (8, 10, 4)],
        ),
    ],
)
def test_each_part_of_a_shard_that_is_done_is_taken_once(
    accepted: list[int], found: list[tuple[int, ...]], taken: list[tuple[int, int, int]]
) -> None:
    assert spans(accepted, *found) == taken


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([], "no results of the 10 samples from 0 on, which were done under lease 3"),
        ([(3, 1, 4, 4, 10, 10)], "no results of the 4 samples from 0 on, which were done under lease 1"),
    ],
)
def test_missing_results_raise_instead_of_counting_as_skipped(found: list[tuple[int, ...]], why: str) -> None:
    with pytest.raises(ResultsError, match=why):
        spans([3, 0], *found)


def test_results_come_back_as_they_were(tmp_path: Path) -> None:
    kept = ["text", b"bytes", 1, 0.5, None, {"a": [1, 2]}]
    array = np.arange(6, dtype=np.float32).reshape(2, 3)
    file = ResultFile(tmp_path)
    file.append(Record(1, 0, 0, 0, 7, 7), [*kept, array])
    file.append(Record(2, 0, 0, 0, 2, 2), array)
    file.sync()
    file.close()
    with file.path.open("ab") as torn:
        torn.write(b"SMR1 and the power was gone")
    read = [Reader().read(place) for _, place in records(tmp_path)]
    assert read[0][:-1] == kept
    assert [result.tolist() for result in (read[0][-1], read[1])] == [array.tolist()] * 2
    assert read[1].dtype == np.float32
    with pytest.raises(TypeError, match="a result can't be of type object: give text, bytes, numbers, arrays"):
        ResultFile(tmp_path).append(Record(1, 0, 0, 0, 1, 1), [object()])


def test_damaged_results_are_not_given(tmp_path: Path) -> None:
    file = ResultFile(tmp_path)
    file.append(Record(1, 0, 0, 0, 1, 1), ["text"])
    file.sync()
    file.close()
    ((_, place),) = records(tmp_path)
    with file.path.open("r+b") as damaged:
        damaged.seek(place.offset)
        damaged.write(b"!")
    with pytest.raises(ResultsError, match="is damaged at byte"):
        Reader().read(place)


def test_a_directory_belongs_to_one_data_set(tmp_path: Path) -> None:
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "mine.txt").touch()
    with pytest.raises(ResultsError, match=r"has other files \(mine.txt\): give results a directory of their own"):
        claim(tmp_path / "notes", SPEC)
    claim(tmp_path / "new" / "out", SPEC)
    claim(tmp_path / "new" / "out", SPEC)
    with pytest.raises(ResultsError, match=r"has results of data set set \(size 20, shard_size 10\), and this is set"):
        claim(tmp_path / "new" / "out", Dataset("set", 21, 10))
    with pytest.raises(ResultsError, match="is not complete"):
        seamark.results(tmp_path / "new" / "out")
    with pytest.raises(ResultsError, match="has no results"):
        seamark.results(tmp_path / "notes")


def test_a_write_replaces_a_file_only_if_allowed_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    write(tmp_path / "a", b"first")
    with pytest.raises(FileExistsError):
        write(tmp_path / "a", b"second", replace=False)
    assert (tmp_path / "a").read_bytes() == b"first"
    write(tmp_path / "a", b"second")
    assert os.listdir(tmp_path) == ["a"]
    assert (tmp_path / "a").read_bytes() == b"second"


def test_the_empty_file_of_a_killed_rank_has_no_results(tmp_path: Path) -> None:
    (tmp_path / f"killed{SUFFIX}").touch()
    assert list(records(tmp_path)) == []
