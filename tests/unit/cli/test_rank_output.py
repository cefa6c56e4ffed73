"""``seamark run`` prints what the ranks of its job write, and not what an earlier run has left."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from seamark._protocol.messages import JobStatus, ReadLog
from seamark._protocol.messages.logs import STREAM_CHANGES
from seamarkd.agent.host.log_files import stderr_copy
from seamarkd.agent.host.log_limits import BLOCK, punch_hole
from seamarkd.agent.host.log_reading import read_piece
from seamarkd.agent.host.log_streams import stream_changes
from seamarkd.cli.rank_logs import RankLogs
from seamarkd.cli.run import rank_output
from seamarkd.cli.run.rank_output import Lines, RankOutput, Tracebacks
from seamarkd.cli.run.shown_ranks import ShownRanks, Streams
from support.job_status import job_status

PLAIN = ShownRanks(Streams(), Streams(), None, workers=2, role="r", hostname="a")
TEE = ShownRanks(Streams(3), Streams(), None, workers=2, role="r", hostname="a")
PENDING = job_status("PENDING")


@contextmanager
def printing(directory: Path, shown: ShownRanks = PLAIN, first: JobStatus | None = PENDING) -> Iterator[None]:
    """The job runs during the block. Without a first status, it is refused."""
    output = RankOutput(RankLogs("job", directory, None), shown)
    output.prepare()
    if first is not None:
        output.begin(first, lambda: None)
    yield
    assert output.finish(lambda: False) == []


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        (PENDING, ["[r1]:new"]),
        # Another host's command submitted the job, and a rank has failed since.
        (job_status("RUNNING", running_for=30.0), ["[r0]:early", "[r1]:new"]),
        (job_status("FAILED", running_for=1.0), ["[r0]:early", "[r1]:new"]),
    ],
)
def test_lines_since_the_beginning_of_the_job_are_printed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], first: JobStatus, expected: list[str]
) -> None:
    for rank, (text, age) in enumerate([("early", 20.0), ("old", 300.0)]):
        log = tmp_path / f"rank_{rank}.log"
        log.write_text(f"{text}\n")
        os.utime(log, (time.time() - age,) * 2)
    with printing(tmp_path, TEE, first), (tmp_path / "rank_1.log").open("a") as file:
        file.write("new\n")
    assert sorted(capfd.readouterr().out.splitlines()) == expected


def test_nothing_is_printed_if_the_job_is_refused(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "rank_0.log").write_text("old\n")
    with printing(tmp_path, first=None):
        pass
    assert capfd.readouterr().out == ""


@pytest.mark.parametrize(("kind", "is_printed"), [("semaphore", False), ("shared_memory", True)])
def test_the_semaphores_of_an_ended_rank_get_no_warning(tmp_path, capfd, kind, is_printed):
    warning = (
        "/usr/lib/python3.12/multiprocessing/resource_tracker.py:254: UserWarning: resource_tracker: "
        f"There appear to be 2 leaked {kind} objects to clean up at shutdown\n"
        "  warnings.warn('resource_tracker: There appear to be %d '\n"
    )
    with printing(tmp_path):
        (tmp_path / "rank_0.log").write_text(f"loss 0.5{warning}\nstep 2\n")
    assert capfd.readouterr().out == f"loss 0.5{warning * is_printed}\nstep 2\n"


def test_the_backtrace_of_a_thread_that_has_lost_the_store_is_left_out(tmp_path, capfd):
    backtrace = (
        "[rank1]:[W110 02:11:05.419 TCPStore.cpp:125] [c10d] recvValue failed on SocketImpl(fd=9): Failed to recv\n"
        "Exception raised from recvBytes at /pytorch/torch/csrc/distributed/c10d/Utils.hpp:682 (most recent first):\n"
        "frame #0: c10::Error::Error(c10::SourceLocation, std::string) + 0x9d (0x7f in libc10.so)\n"
        "<omitting python frames>\n"
        "frame #9: <unknown function> + 0x891f5 (0x7f in libc.so.6)\n\n"
    )
    with printing(tmp_path):
        (tmp_path / "rank_0.log").write_text(f"step 1\n{backtrace}step 2\n")
    assert capfd.readouterr().out == "step 1\nstep 2\n"


def test_the_stacks_of_a_hang_are_left_to_the_log(tmp_path, capfd):
    stacks = (
        "seamark: rank 0: ended, because the job hangs; all threads, innermost calls first:\n"
        'Thread MainThread:\n  File "train.py", line 8, in <module>\n'
    )
    with printing(tmp_path):
        (tmp_path / "rank_0.log").write_text(f"step 1\n{stacks}step 2\n")
    assert capfd.readouterr().out == "step 1\nstep 2\n"


def test_long_logs_are_printed_unchanged(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    text = b"".join(b"\x1b[1m%d\xff\r\n" % step for step in range(30_000)) + b"x" * 200_000
    with printing(tmp_path):
        (tmp_path / "rank_0.log").write_bytes(text)
    assert capfdbinary.readouterr() == (text, b"")


def test_an_unfinished_line_waits_for_one_look(tmp_path: Path) -> None:
    logs = RankLogs("job", tmp_path, None)

    def look(added: bytes) -> bytes:
        with (tmp_path / "rank_0.log").open("ab") as file:
            file.write(added)
        return b"".join(piece.data for _, _, piece in logs.new_pieces(lambda _: True, last=False))

    added = [b"a\nloss", b" 1\n", b"", b"(Pdb) ", b"", b"\r1%", b"\r2%"]
    assert [*map(look, added)] == [b"a\n", b"loss 1\n", b"", b"", b"(Pdb) ", b"", b"\r1%\r2%"]


def test_the_command_says_how_much_was_deleted_before_it_was_printed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with (tmp_path / "new").open("wb", buffering=0) as file:
        file.write(b"x" * BLOCK + b"cut\nkept\n")
        punch_hole(file.fileno(), BLOCK)
    with printing(tmp_path):
        (tmp_path / "new").rename(tmp_path / "rank_0.log")
    printed = capfd.readouterr()
    assert printed.out == "kept\n"
    assert printed.err.startswith("seamark: 4,100 bytes of rank 0 are left out")


def test_a_signal_ends_the_wait_for_a_reader_that_pauses(tmp_path, monkeypatch):
    monkeypatch.setattr(rank_output, "AFTER_SIGNAL", 0.2)
    reader, writer = os.pipe()
    stdout = os.dup(1)
    os.dup2(writer, 1)
    output = RankOutput(RankLogs("job", tmp_path, None), PLAIN)
    try:
        output.begin(PENDING, lambda: None)
        (tmp_path / "rank_0.log").write_bytes(b"line\n" * 300_000)
        assert output.finish(lambda: True) == ["printing it took too long"]
    finally:
        os.close(reader)
        output.finish(lambda: False)
        os.dup2(stdout, 1)
        os.close(stdout)
        os.close(writer)


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ([(0, b"", b"\r1%"), (1, b"", b"a\n"), (0, b"", b"\r2%")], b"\r1%a\n\r2%"),
        ([(0, b"0:", b"a"), (0, b"0:", b"b\n\nc\r\n")], b"0:ab\n0:\n0:c\r\n"),
        ([(0, b"0:", b"\r1%"), (0, b"0:", b"\r2%")], b"\r0:1%\r0:2%"),
        ([(0, b"0:", b"a"), (1, b"", b"b"), (0, b"0:", b"c")], b"0:a\nb\n0:c"),
    ],
)
def test_a_prefix_begins_each_line_and_each_state_of_a_progress_bar(
    texts: list[tuple[int, bytes, bytes]], expected: bytes
) -> None:
    lines = Lines()
    assert b"".join(lines.add(*text) for text in texts) == expected


@pytest.mark.parametrize(
    ("block", "copy", "expected"),
    [
        (b"out\nerr\nerr\nout\n", b"\0\0\0\0err\nerr\n", [4, 12]),
        (b"\r1%out\n\r2%", b"\r1%\0\0\0\0\r2%", [0, 3, 7, 10]),
        # Another thread has written between the first copy and the write to the log.
        (b"a\nerror\n", b"ererror\n", [2, 8]),
        (b"of this run\n", b"an old copy\n", []),
        (b"a\n[rank1]:[W226 10:00:01.123 socket.cpp:7] b\n", b"", [2, 45]),
    ],
)
def test_stderr_is_what_the_copy_has_at_the_same_place(block: bytes, copy: bytes, expected: list[int]) -> None:
    assert stream_changes(block, copy) == expected


def test_a_piece_for_another_host_ends_before_it_has_too_many_changes(tmp_path: Path) -> None:
    (tmp_path / "rank_0.log").write_bytes(b"oe" * STREAM_CHANGES)
    stderr_copy(tmp_path / "rank_0.log").write_bytes(b"\0e" * STREAM_CHANGES)
    piece = read_piece(tmp_path, ReadLog(1, "job", 0, offset=0), "node")
    assert piece.stream_changes == list(range(1, STREAM_CHANGES + 1))
    assert piece.text == "oe" * (STREAM_CHANGES // 2) + "o"


RAISED = b'Traceback (most recent call last):\n  File "t.py", line 7, in f\n    g()\nNameError: g\n'


def test_a_traceback_is_printed_once_wherever_a_read_cuts_it() -> None:
    again = b"".join(b"[rank1]: " + line for line in RAISED.splitlines(keepends=True))
    other = RAISED.replace(b"7", b"8")
    for cut in range(again.index(b"\n") + 1, len(again) + 1):
        tracebacks = Tracebacks()
        first, held = tracebacks.split(RAISED + again[:cut], 0, 0.0)
        second, held = tracebacks.split(held + again[cut:] + other, 0, 0.0)
        assert (first + second, held) == (RAISED + b"[rank1]: NameError: g (traceback as above)\n" + other, b"")
        assert tracebacks.has_shown("NameError: g")


def test_a_traceback_with_another_message_is_shortened_to_that_message() -> None:
    tracebacks = Tracebacks()
    other_class = RAISED.replace(b"NameError", b"KeyError")
    shown, _ = tracebacks.split(RAISED + b"Original " + RAISED.replace(b": g", b": h") + other_class, 0, 0.0)
    assert shown == RAISED + b"NameError: h (traceback as above)\n" + other_class
    assert tracebacks.has_shown("NameError: h")


def test_the_same_exception_on_several_ranks_is_one_event() -> None:
    tracebacks, short = Tracebacks(), b"NameError: g (traceback as above)\n"
    moments = [(2, 0.0), (0, 0.1), (1, 0.2), (0, 3.0), (2, 3.1), (1, 60.0)]
    shown = [tracebacks.split(RAISED + b"next\n", rank, now)[0].removesuffix(b"next\n") for rank, now in moments]
    assert shown == [RAISED, b"", b"", short, b"", short]
    with_tee = Tracebacks(shows_each_rank=True)
    assert [with_tee.split(RAISED, rank, 0.0)[0] for rank in range(2)] == [RAISED, short]


@pytest.mark.parametrize(
    "error",
    [
        b"[rank1]: seamark._engine.bad_steps.verdicts.BadStep: step 3 has put NaN or inf into w\n",
        b"[rank1]: RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:4711\n",
    ],
)
def test_the_traceback_of_a_bad_step_or_of_a_lost_peer_is_left_out(error: bytes) -> None:
    calls = b'[rank1]: Traceback (most recent call last):\n[rank1]:   File "t.py", line 3, in <module>\n'
    assert Tracebacks().split(b"before\n" + calls + error + b"after\n", 0, 0.0) == (b"before\nafter\n", b"")
