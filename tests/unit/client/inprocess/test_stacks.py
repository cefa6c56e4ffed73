"""A rank tells where it is, and writes its stacks where somebody reads them."""

from __future__ import annotations

import os
import queue

import pytest

from seamark.hangs import stacks
from seamark.protocol.messages import Whereabouts


def test_a_log_that_nobody_reads_holds_up_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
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
    assert any("in test_a_log_that_nobody_reads" in call for call in whereabouts.stack)
    # The thread that writes ends with its reader.
    os.close(reader)
    os.close(writer)
