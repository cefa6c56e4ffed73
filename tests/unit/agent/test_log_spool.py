"""A rank's output in memory, on its way to the terminal and to a log file that may refuse it."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from seamarkd.agent.host import log_limits
from seamarkd.agent.host.log_files import TAIL_BYTES, log_tail
from seamarkd.agent.host.log_spool import LogSpools, Spool, first_needed
from seamarkd.cli.rank_logs import Log, RankLogs
from support.standalone import wait_for

MIB = 1 << 20
LINES = b"".join(b"%015d\n" % number for number in range(MIB // 16))


def write(spool: Spool, text: bytes, mode: str = "ab") -> None:
    with open(spool.address, mode) as file:
        file.write(text)


@pytest.mark.parametrize(
    ("size", "unread", "first"),
    [(100, 100, 0), (MIB, MIB, MIB - TAIL_BYTES), (MIB, 5_000, 4_096), (2 * MIB, 0, 0), (5 * MIB, 0, 4 * MIB)],
)
def test_memory_holds_what_is_unread_up_to_the_limit(size: int, unread: int, first: int) -> None:
    assert first_needed(size, unread, limit=2 * MIB) == first


def test_the_terminal_needs_no_log_file_which_catches_up_later(tmp_path: Path) -> None:
    (obstacle := tmp_path / "logs").touch()
    with closing(Spool(obstacle / "rank_0.log", 0, 0, 4 * MIB, is_printed=True)) as spool:
        write(spool, LINES)
        with pytest.raises(FileExistsError):
            spool.copy()
        assert spool.read(16).data.startswith(b"%015d\n" % 1)
        spool.read(MIB)
        obstacle.unlink()
        spool.copy()
        assert spool.is_copied
        assert spool.is_shown
        assert spool.path.read_bytes() == LINES
        assert os.stat(spool.address).st_blocks * 512 < MIB // 2
        assert log_tail(Path(spool.address)) == log_tail(spool.path)


def test_a_log_says_what_did_not_fit_in_memory(tmp_path: Path) -> None:
    with closing(Spool(tmp_path / "rank_0.log", 0, 0, MIB // 2, is_printed=False)) as spool:
        write(spool, LINES)
        spool.copy()
        note, rest = spool.path.read_bytes().lstrip().split(b"\n", 1)
    assert LINES.endswith(rest)
    assert f"{MIB - len(rest):,} bytes are missing".encode() in note


def test_a_terminal_that_is_far_behind_gets_all_text_with_its_streams_from_the_disk(tmp_path):
    with closing(Spool(tmp_path / "rank_0.log", 0, 0, MIB // 2, is_printed=True)) as spool:
        log = Log(0, 0, spool.read)
        Path(spool.stderr_address).write_bytes(bytes(16) + LINES[16:32])
        pieces = []
        for _ in range(2):
            for _ in range(3):
                write(spool, LINES)
                spool.move_unprinted()
                spool.copy()
                assert os.stat(spool.address).st_blocks * 512 < MIB
            pieces += [piece for _, piece in log.new_pieces()]
    assert b"".join(piece.data for piece in pieces) == 6 * LINES
    assert [piece.stream_changes for piece in pieces if piece.stream_changes] == [[16, 32]]
    assert not [path for path in tmp_path.iterdir() if path.name.startswith("tmp")]


def test_unprinted_text_takes_only_its_share_of_the_disk_and_the_rest_is_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(log_limits, "LARGEST_BACKLOG", MIB)
    with closing(Spool(tmp_path / "rank_0.log", 0, 0, MIB // 2, is_printed=True)) as spool:
        write(spool, 4 * LINES)
        spool.move_unprinted()
        pieces = list(Log(0, 0, spool.read).new_pieces())
    text = b"".join(piece.data for _, piece in pieces)
    assert text.startswith(LINES)
    assert len(text) < 2 * MIB
    assert sum(deleted for deleted, _ in pieces) == 4 * MIB - len(text)


def test_a_script_that_reopens_its_stdout_erases_nothing_in_the_log(tmp_path: Path) -> None:
    with closing(Spool(tmp_path / "rank_0.log", 0, 0, MIB, is_printed=False)) as spool:
        for text, mode in [(b"a long first line\n", "ab"), (b"second\n", "wb")]:
            write(spool, text, mode)
            spool.copy()
    assert spool.path.read_text() == "a long first line\nsecond\n"


def test_an_earlier_generation_is_closed_once_it_is_printed(tmp_path: Path) -> None:
    with LogSpools() as spools:
        spools.is_printed = lambda rank: rank == 0
        logs = RankLogs("job", tmp_path, None, spools)
        for name, rank, generation in [("rank_0.log", 0, 0), ("rank_1.log", 1, 0), ("rank_0.generation_1.log", 0, 1)]:
            write(spools.open(tmp_path / name, rank, generation), b"x\n")
        wait_for("the hidden rank to be closed", lambda: spools.get(tmp_path / "rank_1.log") is None)
        assert [piece.data for *_, piece in logs.new_pieces(spools.is_printed, last=False)] == [b"x\n"] * 2
        assert not list(logs.new_pieces(spools.is_printed, last=False))
        write(newest := spools.all()[-1], b"y\n")
        wait_for("the printed rank to be closed", lambda: spools.all() == [newest])
    assert [path.read_text() for path in sorted(tmp_path.glob("*.log"))] == ["x\ny\n", "x\n", "x\n"]
