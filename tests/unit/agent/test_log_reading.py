"""How an agent answers log requests: only Seamark's files in the job's log directory, in pieces."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import LOG_PIECE, ListLogs, LogList, LogPiece, ReadLog
from seamarkd.agent.actions.answer_logs import answer_to
from seamarkd.agent.host.log_limits import shorten
from seamarkd.agent.host.log_reading import OTHERS_LISTED
from seamarkd.agent.host.own_logs import create_log
from seamarkd.cli.rank_logs import Log, piece_of
from seamarkd.cli.show.logs import LogLines


@pytest.fixture
def logs(tmp_path: Path) -> Path:
    for name in ("rank_0.log", "rank_0.generation_1.log", "rank_1.log"):
        create_log(tmp_path / name).write_text(f"{name}\n")
    return tmp_path


def listed(directory: Path | None, *ranks: int, newest: bool = False) -> list[tuple[int, int]]:
    answer = answer_to(ListLogs(1, "job", newest, list(ranks)), lambda: directory, "n")
    assert isinstance(answer, LogList)
    return [(file.rank, file.generation) for file in answer.files]


def piece(directory: Path | None, **wanted: int) -> LogPiece:
    answer = answer_to(ReadLog(1, "job", **{"rank": 0, **wanted}), lambda: directory, "n")  # type: ignore[arg-type]
    assert isinstance(answer, LogPiece)
    return answer


def test_the_logs_of_a_job_are_listed(logs: Path) -> None:
    assert listed(logs, 0) == [(0, 0), (0, 1), (1, 0)]
    assert listed(None, 0) == []


def test_the_list_of_newest_logs_includes_the_previous_generation(logs: Path) -> None:
    """Its last lines may have been written since the last look."""
    create_log(logs / "rank_0.generation_2.log")
    assert listed(logs, 0, 1, newest=True) == [(0, 1), (0, 2), (1, 0)]


def test_an_error_of_the_disk_is_the_answer() -> None:
    def fail() -> Path:
        raise OSError(errno.EIO, "Input/output error")

    found = answer_to(ListLogs(1, "job"), fail, "n")
    assert isinstance(found, LogList)
    assert found.missing == {"n": "Input/output error"}
    read = answer_to(ReadLog(2, "job", 0), fail, "n")
    assert isinstance(read, LogPiece)
    assert read.problem == "Input/output error"


def test_among_a_thousand_logs_an_agent_lists_its_own_and_a_few_others(tmp_path: Path) -> None:
    for rank in range(1_000):
        (tmp_path / f"rank_{rank}.log").touch()
    assert listed(tmp_path, 998, 999) == [(rank, 0) for rank in (*range(OTHERS_LISTED), 998, 999)]


def test_a_file_that_is_not_seamarks_or_lies_elsewhere_is_not_read(logs: Path, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("a key")
    (logs / "rank_7.log").write_text("the user's own")
    (logs / "rank_8.log").symlink_to(secret)
    os.mkfifo(logs / "rank_9.log")
    assert (7, 0) not in listed(logs, 7, 8, 9)
    for rank in (7, 8, 9):
        assert piece(logs, rank=rank).problem == f"node n has no log of rank {rank}"


def test_a_link_is_not_followed_in_a_directory_without_marks(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("a key")
    (tmp_path / "rank_0.log").symlink_to(tmp_path / "secret")
    os.mkfifo(tmp_path / "rank_1.log")
    for rank in (0, 1):
        answer = piece(tmp_path, rank=rank)
        assert (answer.text, bool(answer.problem)) == ("", True)


def test_the_newest_log_of_a_rank_is_read_unless_another_is_wanted(logs: Path) -> None:
    assert piece(logs).text == "rank_0.generation_1.log\n"
    assert piece(logs, generation=0).text == "rank_0.log\n"
    assert piece(logs, generation=2).problem == "node n has no log of generation 2 of rank 0"
    assert piece(None).problem == "node n has no logs of job job"


@pytest.mark.parametrize(
    ("wanted", "offset", "text"),
    [
        ({"offset": 0}, 0, "one\ntwo\nthree\n"),
        ({"offset": 4, "most": 3}, 4, "two"),
        ({"offset": 14}, 14, ""),
        ({"offset": 15}, 0, "one\ntwo\nthree\n"),
        ({}, 0, "one\ntwo\nthree\n"),
        ({"most": 13}, 4, "two\nthree\n"),
        ({"most": 10}, 4, "two\nthree\n"),
        ({"most": 9}, 8, "three\n"),
        ({"most": 3}, 11, "ee\n"),
        ({"lines": 2}, 4, "two\nthree\n"),
        ({"lines": 2, "most": 3}, 4, "two"),
    ],
)
def test_a_read_returns_the_requested_range_of_the_log(
    tmp_path: Path, wanted: dict[str, int], offset: int, text: str
) -> None:
    (tmp_path / "rank_0.log").write_text("one\ntwo\nthree\n")
    found = piece(tmp_path, **wanted)
    assert (found.offset, found.text, found.size) == (offset, text, 14)


def test_a_read_of_a_shortened_log_begins_at_the_next_whole_line(tmp_path: Path) -> None:
    path = create_log(tmp_path / "rank_0.log")
    path.write_bytes(b"".join(b"line %07d\n" % number for number in range(10_000)))
    shorten(path, 65_536)
    found = piece(tmp_path, offset=0)
    assert found.offset > 0
    assert found.text.startswith("line ")


@given(st.lists(st.binary(max_size=40), max_size=20), st.integers(1, 50), st.none() | st.integers(0, 9))
def test_all_bytes_arrive_over_the_network_as_the_same_lines(
    tmp_path_factory: pytest.TempPathFactory, blocks: list[bytes], most: int, lines: int | None
) -> None:
    directory = tmp_path_factory.mktemp("l")
    (directory / "rank_0.log").write_bytes(b"".join(blocks))

    def read(offset: int, wanted: int):
        answer = decode(encode(piece(directory, offset=offset, lines=wanted, most=most)))
        assert isinstance(answer, LogPiece)
        return piece_of(answer)

    tail = LogLines(Log(0, 0, read, listed=len(b"".join(blocks))))
    shown = [*tail.read(lines), *tail.rest()]
    expected = b"".join(blocks).split(b"\n")
    expected = expected[:-1] if expected[-1] == b"" else expected
    assert shown == (expected if lines is None else expected[len(expected) - min(lines, len(expected)) :])


def test_a_piece_of_maximum_size_fits_into_a_message_whatever_its_bytes(tmp_path: Path) -> None:
    for content in (b"\xff", b"\x00", "é".encode(), b"x"):
        (tmp_path / "rank_0.log").write_bytes(content * LOG_PIECE * 2)
        found = decode(encode(piece(tmp_path, offset=0)))
        assert isinstance(found, LogPiece)
        assert found.text.encode(errors="surrogateescape") == (content * LOG_PIECE)[:LOG_PIECE]
