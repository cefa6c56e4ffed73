"""``seamark logs``: which files, which lines, and what is said when there are none."""

from __future__ import annotations

import os
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from seamark._protocol.messages import Cause, Failure, Incident
from seamarkd.agent.host import log_reading
from seamarkd.agent.host.log_limits import shorten
from seamarkd.agent.host.log_reading import LogFile, by_rank, log_files, start_of_last
from seamarkd.agent.host.own_logs import create_log
from seamarkd.cli.rank_logs import Log
from seamarkd.cli.show import logs
from seamarkd.cli.show.logs import LogLines, Selection, find, no_match, ranks_at_fault, show


def lines_of(path: Path) -> LogLines:
    return LogLines(Log(0, 0, partial(log_reading.read_from, path)))


def file_of(text: bytes) -> Any:
    file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed by who asked
    file.write(text)
    return file


def test_logs_of_the_suite_are_preferred_to_those_of_a_standalone_job(tmp_path: Path) -> None:
    suite, standalone = tmp_path / "jobs", tmp_path / "standalone"
    for directory in (suite / "both/logs", standalone / "both/logs", standalone / "alone/logs", suite / "nologs"):
        directory.mkdir(parents=True)
    homes = [suite, standalone]
    assert find("both", homes) == suite / "both/logs"
    assert find("alone", homes) == standalone / "alone/logs"
    for unknown in ("nologs", "other", "../standalone/alone", ""):
        with pytest.raises(click.UsageError, match="jobs here: alone, both"):
            find(unknown, homes)
    with pytest.raises(click.UsageError, match="jobs here: none"):
        find("both", [tmp_path / "nowhere"])


def test_log_files_are_ordered_by_rank_and_generation_and_other_files_are_ignored(tmp_path: Path) -> None:
    ranks = ("rank_10.log", "rank_2.log", "rank_2.generation_10.log", "rank_2.generation_9.log", "rank_0.log")
    others = ("keeper.log", "rank_x.log", "rank_1.log.gz", "rank_1.log.1", "rank_1.generation_x.log", "rank_².log")
    for name in (*ranks, *others):
        (tmp_path / name).touch()
    files = log_files(tmp_path)
    assert [(file.rank, file.generation) for file in files] == [(0, 0), (2, 0), (2, 9), (2, 10), (10, 0)]
    assert {rank: [file.generation for file in group] for rank, group in by_rank(files).items()} == {
        0: [0],
        2: [0, 9, 10],
        10: [0],
    }


def files_of(*numbers: tuple[int, int]) -> list[LogFile]:
    return [LogFile(rank, generation, Path()) for rank, generation in numbers]


@pytest.mark.parametrize(
    ("wanted", "taken"),
    [
        (Selection(), [(0, 0), (0, 1), (2, 0), (2, 1)]),
        (Selection(rank=2), [(2, 0), (2, 1)]),
        (Selection(generation=1), [(0, 1), (2, 1)]),
        (Selection(rank=2, generation=0), [(2, 0)]),
        (Selection(failed=frozenset({0})), [(0, 0), (0, 1)]),
        (Selection(rank=2, failed=frozenset({0})), []),
        (Selection(failed=frozenset()), []),
    ],
)
def test_log_files_are_selected_by_rank_generation_and_failure(wanted: Selection, taken: list[tuple[int, int]]) -> None:
    there = files_of((0, 0), (0, 1), (2, 0), (2, 1))
    assert list(filter(wanted.includes, there)) == files_of(*taken)


@pytest.mark.parametrize(
    ("wanted", "there", "said"),
    [
        (Selection(rank=1), [(0, 0), (2, 0)], "job j has no rank 1 on this host; ranks here: 0, 2"),
        (Selection(rank=1, generation=3), [(0, 0)], "job j has no rank 1 on this host; ranks here: 0"),
        (Selection(), [], "job j has no log file on this host; ranks here: none"),
        (
            Selection(rank=0, generation=3),
            [(0, 0), (0, 1), (1, 3)],
            "job j has no logs of generation 3 on this host; generations here: 0, 1",
        ),
    ],
)
def test_without_a_matching_log_the_message_lists_the_existing_ones(
    wanted: Selection, there: list[tuple[int, int]], said: str
) -> None:
    assert no_match("j", wanted, files_of(*there)) == said


def incident(failures: list[tuple[str, str]], consequences: list[tuple[str, str]]) -> Incident:
    def records(pairs: list[tuple[str, str]]) -> list[Failure]:
        return [Failure("lost", member, "i", 0, "n", 0, Cause(kind), 0.0, 0.0, 0.0, "d") for member, kind in pairs]  # type: ignore[arg-type]

    return Incident(1, "ranks", 0, records(failures), records(consequences), 1, 0.0, [], {}, {}, [])


@pytest.mark.parametrize(
    ("failures", "consequences", "expected"),
    [
        ([("job/2", "signal"), ("job/3", "exit")], [("job/1", "exception")], {2, 3}),
        ([("job/2", "joined")], [], set()),
        ([("job/store", "store")], [], set()),
        ([("job/1", "left")], [], set()),
        ([("job/1", "node")], [], set()),  # its agent says so, and not the lighthouse: the node drains
        ([("a/b/7", "hang")], [], {7}),
        ([("replica-a", "heartbeat")], [], set()),
    ],
)
def test_failed_ranks_exclude_those_that_were_stopped_because_of_another(
    failures: list[tuple[str, str]], consequences: list[tuple[str, str]], expected: set[int]
) -> None:
    assert ranks_at_fault([incident(failures, consequences)]) == expected


@pytest.mark.parametrize(
    ("text", "lines", "expected"),
    [
        (b"", 3, b""),
        (b"a\nb\nc\n", 0, b""),
        (b"a\nb\nc\n", 2, b"b\nc\n"),
        (b"a\nb\nc", 2, b"b\nc"),
        (b"a\nb\nc\n", 9, b"a\nb\nc\n"),
        (b"a\n\n\n", 2, b"\n\n"),
    ],
)
def test_only_the_requested_number_of_last_lines_is_read(text: bytes, lines: int, expected: bytes) -> None:
    with file_of(text) as file:
        assert text[start_of_last(file, lines, len(text)) :] == expected


@given(st.lists(st.binary(max_size=9).map(lambda line: line.replace(b"\n", b"")), max_size=30), st.integers(1, 12))
def test_the_last_lines_do_not_depend_on_the_block_size(lines: list[bytes], wanted: int) -> None:
    text = b"".join(line + b"\n" for line in lines)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(log_reading, "BLOCK", 4)
        with file_of(text) as file:
            start = start_of_last(file, wanted, file.seek(0, os.SEEK_END))
    assert text[start:] == b"".join(line + b"\n" for line in lines[-wanted:])


def test_a_followed_file_gives_whole_lines_once_and_starts_again_when_it_is_cut(tmp_path: Path) -> None:
    path = tmp_path / "rank_3.log"
    path.write_bytes(b"one\ntw")
    tail = lines_of(path)
    assert list(tail.read(None)) == [b"one"]
    assert list(tail.read()) == []
    with path.open("ab") as file:
        file.write(b"o\nthree\n")
    assert list(tail.read()) == [b"two", b"three"]
    path.write_bytes(b"new\n")
    assert list(tail.read()) == [b"new"]


def numbered(numbers: range) -> bytes:
    return b"".join(b"line %07d\n" % number for number in numbers)


@pytest.mark.parametrize("lines", [None, 3, 10**6])
def test_the_rest_of_a_log_is_shown_if_its_beginning_was_deleted(tmp_path: Path, lines: int | None) -> None:
    path = create_log(tmp_path / "rank_0.log")
    path.write_bytes(numbered(range(10_000)))
    shorten(path, 65_536)
    shown = list(lines_of(path).read(lines))
    first = 10_000 - len(shown)
    assert shown == numbered(range(first, 10_000)).splitlines()
    assert len(shown) == lines if lines == 3 else 32_768 // 13 <= len(shown) <= (32_768 + 4_096) // 13


def test_lines_written_while_the_last_lines_are_read_come_with_the_next_read(tmp_path: Path) -> None:
    path = tmp_path / "rank_0.log"
    path.write_bytes(numbered(range(10)))
    tail = lines_of(path)
    last = tail.read(3)
    first = next(last)
    with path.open("ab") as file:
        file.write(numbered(range(10, 15)))
    assert [first, *last] == numbered(range(7, 10)).splitlines()
    assert list(tail.read()) == numbered(range(10, 15)).splitlines()


def test_following_a_log_whose_beginning_is_deleted_gives_whole_lines_once(tmp_path: Path) -> None:
    path = create_log(tmp_path / "rank_0.log")
    tail = lines_of(path)
    shown: list[bytes] = []
    for turn in range(20):
        with path.open("ab") as file:
            file.write(numbered(range(turn * 1_000, turn * 1_000 + 1_000)))
        if turn % 3 == 0:
            shorten(path, 8_192)
        shown += tail.read()
    expected = numbered(range(20_000)).splitlines()
    assert shown == sorted(set(shown))
    assert set(shown) <= set(expected)
    assert shown[-1_000:] == expected[-1_000:]
    assert len(shown) < len(expected)


def test_a_part_that_is_deleted_during_a_read_gives_no_false_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = create_log(tmp_path / "rank_0.log")
    path.write_bytes(numbered(range(100_000)))
    monkeypatch.setattr(log_reading, "BLOCK", 5_000)
    reading = lines_of(path).read(None)
    shown = [next(reading)]
    shorten(path, 65_536)
    shown += reading
    assert set(shown) <= set(numbered(range(100_000)).splitlines())
    assert shown[-2_000:] == numbered(range(98_000, 100_000)).splitlines()


def test_reading_ends_if_the_log_is_removed_or_truncated(tmp_path: Path) -> None:
    path = tmp_path / "rank_0.log"
    path.write_bytes(numbered(range(100_000)))
    tail = lines_of(path)
    reading = tail.read()
    shown = [next(reading)]
    os.truncate(path, 0)
    shown += reading
    assert len(shown) < 100_000
    path.unlink()
    assert list(tail.read()) == list(tail.read(3)) == []


def test_a_line_without_an_end_is_shown_when_it_is_too_long_or_nothing_follows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "LONGEST_LINE", 10)
    path = tmp_path / "rank_0.log"
    path.write_bytes(b"short")
    tail = lines_of(path)
    assert list(tail.read(None)) == []
    assert list(tail.rest()) == [b"short"]
    path.write_bytes(b"short" + b"bar" * 9)
    assert list(tail.read()) == [b"bar" * 9]


def test_each_line_begins_with_its_rank(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    show(3, iter([b"loss 0.5", b"\xff"]))
    assert capsysbinary.readouterr().out == b"[rank 3] loss 0.5\n[rank 3] \xff\n"
