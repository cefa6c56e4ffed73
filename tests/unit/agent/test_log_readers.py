"""A log keeps the text that a command has yet to print."""

from pathlib import Path

import pytest

from seamark._protocol.messages import ListLogs, RankLog
from seamarkd.agent.host import log_limits
from seamarkd.agent.host.log_files import stderr_copy
from seamarkd.agent.host.log_readers import SILENCE, LogReaders
from seamarkd.agent.host.own_logs import create_log

MIB = 1 << 20
LOG = Path("rank_3.generation_1.log")


def list_log(readers, size, **fields):
    readers.listed(ListLogs(1, "job", **fields), [RankLog(3, 1, "node", size, 0.0)], 0.0)
    return readers.first_unread("job", LOG, 0.0)


def test_only_a_later_round_confirms_what_was_listed():
    readers = LogReaders()
    assert list_log(readers, 5) is None
    assert list_log(readers, 10, reader="a", round=1) == 0
    assert list_log(readers, 20, reader="a", round=1) == 0
    assert list_log(readers, 30, reader="a", round=2) == 20
    assert readers.first_unread("job", stderr_copy(LOG), 0.0) == 20
    assert readers.first_unread("job", Path("rank_3.generation_2.log"), 0.0) == 0
    assert readers.first_unread("job", Path("keeper.log"), 0.0) is None
    assert readers.first_unread("other", LOG, 0.0) is None


def test_the_slowest_command_counts_until_it_is_done_or_silent():
    readers = LogReaders()
    list_log(readers, 10, reader="fast")
    list_log(readers, 10, reader="slow")
    assert list_log(readers, 20, reader="fast", round=1) == 0
    assert list_log(readers, 20, reader="slow", is_done=True) == 10
    assert readers.first_unread("job", LOG, SILENCE) is None


@pytest.mark.parametrize(("room", "kept"), [(8 * MIB, 3 * MIB), (MIB, MIB // 2)])
def test_unread_text_stays_if_there_is_room(tmp_path, monkeypatch, room, kept):
    monkeypatch.setattr(log_limits, "LARGEST_BACKLOG", room)
    path = create_log(tmp_path / "rank_0.log")
    path.write_bytes(b"x" * 4 * MIB)
    log_limits.shorten(path, MIB, unread=MIB)
    assert path.read_bytes().count(b"x") == kept
