"""The output of ``seamark run``: no write fails or waits, and nothing is dropped that can be written."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import suppress

from seamarkd.cli.run.nonblocking_output import MAX_QUEUED, NonBlockingFile


def test_writes_arrive_in_order() -> None:
    reader, writer = os.pipe()
    output = NonBlockingFile(writer)
    for number in range(100):
        output.write(b"%d " % number)
    assert output.drain(10.0)
    assert os.read(reader, 1_000).split() == [b"%d" % number for number in range(100)]
    os.close(reader)
    assert output.write(b"is not read") == 11
    assert output.drain(10.0)


def test_a_write_does_not_wait_for_a_reader_that_sleeps() -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    filled = 0
    with suppress(BlockingIOError):
        while True:
            filled += os.write(writer, b"x" * 512)
    output = NonBlockingFile(writer)
    for _ in range(2 * MAX_QUEUED):
        output.write(b"y")
    assert not output.drain(0.01)
    while filled:
        filled -= len(os.read(reader, min(filled, 65_536)))
    assert output.drain(10.0)
    # One more may have been taken out of the queue already.
    assert MAX_QUEUED <= len(os.read(reader, 65_536)) <= MAX_QUEUED + 1


PROGRAM = """
import os, sys
from seamarkd.cli.run.nonblocking_output import make_stderr_nonblocking
make_stderr_nonblocking()
assert all(os.readlink(f"/proc/self/fd/{fd}") == "/dev/null" for fd in (0, 1, 2))
print("lost", file=sys.stderr)
raise SystemExit(7)
"""


def test_closed_standard_files_are_reopened_so_that_no_socket_gets_their_numbers() -> None:
    command = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", sys.executable, "-c", PROGRAM]
    assert subprocess.run(command, timeout=60, check=False).returncode == 7
