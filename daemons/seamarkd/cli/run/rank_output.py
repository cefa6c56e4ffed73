"""Prints what the ranks on this host write while ``seamark run`` follows their job.

A thread reads the log files. So a slow reader of the output delays neither the ranks nor the daemons.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Self

from seamark.protocol.messages import JobStatus
from seamarkd.agent.host.log_reading import LogFile, log_files
from seamarkd.cli.log_tail import Tail
from seamarkd.cli.run.shown_ranks import ShownRanks
from seamarkd.common.jobs import ENDED, LATE
from seamarkd.views.text import printable_log_line

POLL = 0.1
LAST_LINES_TIMEOUT = 3.0
"""Seconds that the command waits at its end for a slow reader."""
STDOUT = 1


class RankOutput:
    """Prints the lines of a job's logs to stdout, from ``begin`` to the end of the ``with`` block.

    The command of another host may have submitted the job before. So a file that exists already is printed from its
    beginning if a rank has written to it since the job began. Otherwise its lines belong to an earlier run.
    """

    def __init__(self, directory: Path, shown: ShownRanks) -> None:
        self._directory = directory
        self._shown = shown
        self._terminal = sys.stdout.isatty()
        self._tails: dict[LogFile, Tail] = {}
        self._existing: dict[LogFile, os.stat_result] = {}
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._print, name="seamark-rank-output", daemon=True)

    def __enter__(self) -> Self:
        for file in log_files(self._directory):
            with suppress(FileNotFoundError):
                self._existing[file] = file.path.stat()
        return self

    def begin(self, status: JobStatus) -> None:
        """Starts printing. Call it when the coordinator has accepted the job."""
        began_at = time.time() - status.running_for - (LATE if status.state in ENDED else 0.0)
        for file, found in self._existing.items():
            self._tails[file] = Tail(file.path, offset=found.st_size if found.st_mtime < began_at else 0)
        self._thread.start()

    def __exit__(self, *exception: object) -> None:
        self._ended.set()
        if self._thread.ident is not None:
            self._thread.join(LAST_LINES_TIMEOUT)

    def _print(self) -> None:
        # The reader of the output may have ended.
        with suppress(OSError):
            while not self._ended.wait(POLL):
                self._print_new()
            self._print_new(last=True)

    def _print_new(self, *, last: bool = False) -> None:
        for file in log_files(self._directory):
            prefix = self._shown.prefix(file.rank)
            if prefix is None:
                continue
            tail = self._tails.setdefault(file, Tail(file.path))
            self._write(prefix, tail.read())
            if last:
                self._write(prefix, tail.rest())

    def _write(self, prefix: str, lines: Iterable[bytes]) -> None:
        start = os.fsencode(prefix)
        for line in lines:
            for part in self._parts(line):
                write_all(STDOUT, start + part + b"\n")

    def _parts(self, line: bytes) -> Iterator[bytes]:
        if not self._terminal:
            yield line
            return
        for part in printable_log_line(line.decode(errors="replace")):
            yield part.encode()


def write_all(descriptor: int, text: bytes) -> None:
    """Writes the whole text, also to a descriptor that another process has made non-blocking."""
    while text:
        try:
            text = text[os.write(descriptor, text) :]
        except BlockingIOError:
            select.select([], [descriptor], [])
