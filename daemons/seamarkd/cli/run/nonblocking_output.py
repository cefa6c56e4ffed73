"""Lets ``seamark run`` print to stderr without ever failing or waiting.

A normal write raises an error if the terminal was closed, the disk is full or the reader of a pipe has ended, and waits
for a slow reader. Either would stop the training, or the daemons in the same process. So a thread writes the output,
and drops what can't be written.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import sys
import threading
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

STDERR = 2
MAX_QUEUED = 1_000
"""The max number of writes that are queued for a slow reader. Further writes are dropped."""
EXIT_TIMEOUT = 3.0
"""Seconds that the process waits for a slow reader before it exits."""


class NonBlockingFile(io.RawIOBase):
    """A file whose writes return at once. A thread writes the data to the descriptor ``fd``, which stays open."""

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd
        # A signal handler may write in the middle of a write: SimpleQueue.put is reentrant.
        self._queue: SimpleQueue[bytes | threading.Event] = SimpleQueue()
        threading.Thread(target=self._write, name="seamark-output", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """The descriptor; rich uses it to find the width of the terminal."""
        return self._fd

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def write(self, data: Any, /) -> int:
        """Queues the data; never raises and never waits."""
        text = bytes(data)
        if self._queue.qsize() < MAX_QUEUED:
            self._queue.put(text)
        return len(text)

    def drain(self, timeout: float) -> bool:
        """Waits until the queue is empty; False if that takes more than ``timeout`` seconds."""
        done = threading.Event()
        self._queue.put(done)
        return done.wait(timeout)

    def _write(self) -> None:
        while True:
            piece = self._queue.get()
            if isinstance(piece, threading.Event):
                piece.set()
                continue
            # An error drops only this piece: a full disk may have room for the next one.
            with suppress(OSError):
                write_all(self._fd, piece)


def write_all(descriptor: int, text: bytes) -> None:
    """Writes the whole text, and waits for a slow reader."""
    while text:
        try:
            text = text[os.write(descriptor, text) :]
        except BlockingIOError:
            # Another process with the same terminal or pipe made it non-blocking.
            select.select([], [descriptor], [])


def in_background() -> bool:
    """Whether this process is in the terminal's background, where a live line would overwrite other output."""
    try:
        return os.tcgetpgrp(STDERR) != os.getpgrp()
    except OSError:
        return False


def make_stderr_nonblocking() -> None:
    """Replaces ``sys.stderr`` with a stream whose writes never block or raise."""
    open_standard_files()
    encoding = getattr(sys.stderr, "encoding", None) or "utf-8"
    output = NonBlockingFile(STDERR)
    sys.stderr = io.TextIOWrapper(output, encoding, "backslashreplace", write_through=True)
    atexit.register(output.drain, EXIT_TIMEOUT)


def drain_stderr() -> None:
    """Waits a short time until all that this process has printed to stderr is written."""
    if isinstance(output := getattr(sys.stderr, "buffer", None), NonBlockingFile):
        output.drain(EXIT_TIMEOUT)


def open_standard_files() -> None:
    """Opens /dev/null for each closed standard stream, so that no socket reuses its descriptor and gets its output."""
    for fd in range(STDERR + 1):
        try:
            os.fstat(fd)
        except OSError:
            # open() returns the lowest free number, which is this one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
