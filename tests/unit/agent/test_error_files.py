"""The exception that a script has written to its error file is part of the cause of its failure."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamarkd.agent.host.error_files import MOST_CHARACTERS, make_room, message_of, take_error
from seamarkd.agent.host.log_files import failure_log
from seamarkd.common.worker_exits import exit_cause


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b'{"message": {"message": "ValueError: three\\n columns", "extraInfo": {}}}', "ValueError: three columns"),
        (b'{"message": "plain"}', "plain"),
        (b'{"message": {}}', ""),
        (b"[1]", ""),
        (b"\xff", ""),
        (b"", ""),
        (b'{"message": "' + b"x" * 10_000 + b'"}', "x" * MOST_CHARACTERS),
    ],
)
def test_the_message_is_one_line(text: bytes, message: str) -> None:
    assert message_of(text) == message


def test_an_error_file_is_read_once(tmp_path: Path) -> None:
    path = make_room(tmp_path / "job.errors" / "i0")
    assert take_error(path) == ""
    path.write_text('{"message": "KeyError: 3"}')
    assert take_error(path) == "KeyError: 3"
    assert not path.exists()


def test_the_cause_names_the_recorded_exception(tmp_path: Path) -> None:
    log = tmp_path / "rank_0.log"
    log.write_text("last words\n")
    assert exit_cause(1, failure_log(log, "KeyError: 3")).text == "exited with code 1: KeyError: 3"
    assert exit_cause(1, failure_log(log)).text == "exited with code 1"
