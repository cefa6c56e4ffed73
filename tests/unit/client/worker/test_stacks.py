"""A rank reports where it is, and writes its stacks to the log."""

from __future__ import annotations

import os
import queue

import pytest

from seamark._protocol.messages import Whereabouts
from seamark._worker.hangs import stacks


def test_a_full_stderr_pipe_does_not_block_the_stack_report(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with pytest.raises(BlockingIOError):
        while True:
            os.write(writer, b"x" * 65_536)
    os.set_blocking(writer, True)
    monkeypatch.setattr(stacks, "STDERR", writer)
    told: queue.SimpleQueue[Whereabouts] = queue.SimpleQueue()
    stacks.explain("hangs", 3, told.put)
    whereabouts = told.get(timeout=20.0)
    assert whereabouts.rank == 3
    assert any("in test_a_full_stderr_pipe" in call for call in whereabouts.stack)
    # The thread that writes ends with its reader.
    os.close(reader)
    os.close(writer)
